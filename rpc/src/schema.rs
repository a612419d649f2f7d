//! The schemas at run time: the messages of each method, and the fields of each message.
//!
//! They serve code that reads messages without their Rust types: the bound on a request's elements, and
//! the audit log. The bound looks up every field of a request, so the descriptors are reduced to plain
//! tables.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The type of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageType(usize);

/// What a field holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Message(MessageType),
    Bytes,
    String,
    Bool,
    Number,
}

#[derive(Debug)]
pub(crate) struct Field {
    pub name: String,
    pub kind: Kind,
    pub is_repeated: bool,
    number: u32,
}

/// The messages of a gRPC method.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Method {
    pub request: MessageType,
    pub response: MessageType,
    /// Whether a call has any number of requests.
    pub is_streaming: bool,
}

struct Schemas {
    /// Indexed by [`MessageType`].
    fields: Vec<Vec<Field>>,
    /// By path.
    methods: HashMap<String, Method>,
}

static SCHEMAS: LazyLock<Schemas> = LazyLock::new(|| {
    let descriptors: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    let files = FileDescriptorSet::decode(descriptors).expect("the build script wrote them").file;
    let mut messages = Vec::new();
    for file in &files {
        flatten(&format!(".{}", file.package()), &file.message_type, &mut messages);
    }
    let types: HashMap<&str, usize> =
        messages.iter().enumerate().map(|(at, (name, _))| (name.as_str(), at)).collect();
    let named = |name: &str| MessageType(types[name]);
    let field = |field: &FieldDescriptorProto| Field {
        name: field.name().to_owned(),
        kind: match field.r#type() {
            Type::Message => Kind::Message(named(field.type_name())),
            Type::Bytes => Kind::Bytes,
            Type::String => Kind::String,
            Type::Bool => Kind::Bool,
            _ => Kind::Number,
        },
        is_repeated: field.label() == Label::Repeated,
        number: field.number().cast_unsigned(),
    };
    let mut methods = HashMap::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let (request, response) = (named(method.input_type()), named(method.output_type()));
                methods.insert(
                    path,
                    Method { request, response, is_streaming: method.client_streaming() },
                );
            }
        }
    }
    let fields = messages.iter().map(|(_, message)| message.field.iter().map(field).collect());
    Schemas { fields: fields.collect(), methods }
});

/// Adds messages and those inside them to `all`, with their full names.
fn flatten<'a>(
    scope: &str,
    messages: &'a [DescriptorProto],
    all: &mut Vec<(String, &'a DescriptorProto)>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        flatten(&name, &message.nested_type, all);
        all.push((name, message));
    }
}

/// The method with this path, such as `/pdpb.PD/Tso`.
pub(crate) fn method(path: &str) -> Option<Method> {
    SCHEMAS.methods.get(path).copied()
}

impl MessageType {
    pub fn field_count(self) -> usize {
        SCHEMAS.fields[self.0].len()
    }

    /// The field with this number; `None` for one that decoding skips.
    pub fn field(self, number: u64) -> Option<&'static Field> {
        SCHEMAS.fields[self.0].iter().find(|field| u64::from(field.number) == number)
    }
}
