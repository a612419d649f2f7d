//! The schemas at run time: the messages of each method, and the fields of each message.
//!
//! They serve code that reads messages without their Rust types: the bound before decoding, and the
//! audit log.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;

/// The parts of protobuf's own descriptors that are needed here.
#[derive(Message)]
struct FileSet {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "4")]
    messages: Vec<MessageDescriptor>,
    #[prost(message, repeated, tag = "6")]
    services: Vec<ServiceDescriptor>,
}

#[derive(Message)]
struct MessageDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    fields: Vec<FieldDescriptor>,
    #[prost(message, repeated, tag = "3")]
    nested: Vec<MessageDescriptor>,
}

#[derive(Message)]
struct FieldDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint32, tag = "3")]
    number: u32,
    #[prost(uint32, tag = "4")]
    label: u32,
    #[prost(uint32, tag = "5")]
    kind: u32,
    #[prost(string, tag = "6")]
    type_name: String,
}

#[derive(Message)]
struct ServiceDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<MethodDescriptor>,
}

#[derive(Message)]
struct MethodDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    input: String,
    #[prost(string, tag = "3")]
    output: String,
    #[prost(bool, tag = "5")]
    client_streaming: bool,
}

/// Values of a field's label and kind.
const LABEL_REPEATED: u32 = 3;
const KIND_BOOL: u32 = 8;
const KIND_STRING: u32 = 9;
const KIND_MESSAGE: u32 = 11;
const KIND_BYTES: u32 = 12;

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
    /// By [`MessageType`].
    fields: Vec<Vec<Field>>,
    /// By path.
    methods: HashMap<String, Method>,
}

static SCHEMAS: LazyLock<Schemas> = LazyLock::new(|| {
    let descriptors: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    let files = FileSet::decode(descriptors).expect("the build script wrote descriptors").files;
    let mut messages = Vec::new();
    for file in &files {
        flatten(&format!(".{}", file.package), &file.messages, &mut messages);
    }
    let types: HashMap<&str, usize> =
        messages.iter().enumerate().map(|(at, (name, _))| (name.as_str(), at)).collect();
    let named = |name: &str| MessageType(types[name]);
    let field = |field: &FieldDescriptor| Field {
        name: field.name.clone(),
        kind: match field.kind {
            KIND_MESSAGE => Kind::Message(named(&field.type_name)),
            KIND_BYTES => Kind::Bytes,
            KIND_STRING => Kind::String,
            KIND_BOOL => Kind::Bool,
            _ => Kind::Number,
        },
        is_repeated: field.label == LABEL_REPEATED,
        number: field.number,
    };
    let mut methods = HashMap::new();
    for file in &files {
        for service in &file.services {
            for method in &service.methods {
                let path = format!("/{}.{}/{}", file.package, service.name, method.name);
                let (request, response) = (named(&method.input), named(&method.output));
                methods.insert(
                    path,
                    Method { request, response, is_streaming: method.client_streaming },
                );
            }
        }
    }
    let fields = messages.iter().map(|(_, message)| message.fields.iter().map(field).collect());
    Schemas { fields: fields.collect(), methods }
});

/// Adds messages and those inside them to `all`, with their full names.
fn flatten<'a>(
    scope: &str,
    messages: &'a [MessageDescriptor],
    all: &mut Vec<(String, &'a MessageDescriptor)>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name);
        flatten(&name, &message.nested, all);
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
