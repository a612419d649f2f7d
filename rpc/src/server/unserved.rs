//! Responses to the commands of TiKV's protocol that Esker does not serve.
//!
//! The Go client takes a gRPC status, and a batched response without a command, for a failure of the
//! store: it retries for many seconds, avoids the store, and loses the reason. So such a command gets a
//! response of its own type, with an error that clients treat as final and show. Its request is not
//! decoded and never reaches the store, so nothing is written.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, message};
use prost::{DecodeError, Message};

use crate::procedures::{Batched, final_error};
use crate::proto::errorpb;
use crate::proto::kvrpcpb::KeyError;
use crate::proto::tikvpb::batch_commands_request::Request;

/// A command that is not served, by its field number in a batch. A request and its response have the
/// same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unserved(u32);

const COPROCESSOR: Unserved = Unserved(22);
const RAW_COPROCESSOR: Unserved = Unserved(34);
const FLASHBACK: Unserved = Unserved(35);
const PREPARE_FLASHBACK: Unserved = Unserved(36);
const FLUSH: Unserved = Unserved(37);
const BUFFER_BATCH_GET: Unserved = Unserved(38);
const BROADCAST_TXN_STATUS: Unserved = Unserved(40);

const NO_PIPELINING: &str =
    "Esker does not support pipelined transactions; begin the transaction without that option";
const NO_COPROCESSOR: &str = "Esker has no coprocessor; read the keys with a scan";
const NO_FLASHBACK: &str = "Esker does not support flashback";

/// The error fields of these commands' responses, at their numbers. At most one is set.
#[derive(Message)]
pub(crate) struct Refusal {
    /// In every response but that of `Coprocessor`.
    #[prost(message, optional, tag = "1")]
    region_error: Option<errorpb::Error>,
    /// `FlushResponse.errors` and `BufferBatchGetResponse.error`.
    #[prost(message, optional, tag = "2")]
    key_error: Option<KeyError>,
    /// `coprocessor.Response.other_error`.
    #[prost(string, tag = "4")]
    other_error: String,
}

impl Unserved {
    /// The command of a unary method that Go or Java clients would retry after `UNIMPLEMENTED`.
    pub fn of_path(path: &str) -> Option<Self> {
        match path.strip_prefix("/tikvpb.Tikv/")? {
            "Coprocessor" => Some(COPROCESSOR),
            "KvFlashbackToVersion" => Some(FLASHBACK),
            "KvPrepareFlashbackToVersion" => Some(PREPARE_FLASHBACK),
            "KvFlush" => Some(FLUSH),
            "KvBufferBatchGet" => Some(BUFFER_BATCH_GET),
            "BroadcastTxnStatus" => Some(BROADCAST_TXN_STATUS),
            _ => None,
        }
    }

    pub fn response(self) -> Refusal {
        let none = Refusal::default();
        let region_error =
            |why: &str| Refusal { region_error: Some(final_error(why)), ..Refusal::default() };
        match self {
            FLUSH | BUFFER_BATCH_GET => {
                let abort = KeyError { abort: NO_PIPELINING.to_owned(), ..Default::default() };
                Refusal { key_error: Some(abort), ..none }
            }
            COPROCESSOR => Refusal { other_error: NO_COPROCESSOR.to_owned(), ..none },
            // A hint for a cache that stores do not have. Its response has no fields.
            BROADCAST_TXN_STATUS => none,
            RAW_COPROCESSOR => region_error(NO_COPROCESSOR),
            FLASHBACK | PREPARE_FLASHBACK => region_error(NO_FLASHBACK),
            Unserved(number) => {
                region_error(&format!("Esker does not serve command {number} of BatchCommands"))
            }
        }
    }
}

/// A `BatchCommandsRequest` that keeps the numbers of unknown commands, which the generated type drops.
#[derive(Message)]
pub(crate) struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub requests: Vec<Command>,
    #[prost(uint64, repeated, tag = "2")]
    pub request_ids: Vec<u64>,
}

/// One request of a [`Batch`].
#[derive(Debug, Default)]
pub(crate) struct Command {
    known: Request,
    unserved: Option<Unserved>,
}

impl Command {
    /// The command, or `None` for a request without one.
    pub fn served(self) -> Result<Option<Batched>, Unserved> {
        match (self.known.cmd, self.unserved) {
            (None, Some(unserved)) => Err(unserved),
            (known, _) => Ok(known),
        }
    }
}

impl Message for Command {
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.known.merge_field(tag, wire_type, buffer, context)?;
        if self.known.cmd.is_none() && wire_type == WireType::LengthDelimited {
            self.unserved = Some(Unserved(tag));
        }
        Ok(())
    }

    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.known.encode_raw(buffer);
    }

    fn encoded_len(&self) -> usize {
        self.known.encoded_len()
    }

    fn clear(&mut self) {
        *self = Command::default();
    }
}

/// A `BatchCommandsResponse` to commands that are not served.
#[derive(Message)]
pub(crate) struct RefusedBatch {
    /// Encoded, because each is a field with the number of its command.
    #[prost(bytes = "vec", repeated, tag = "1")]
    responses: Vec<Vec<u8>>,
    #[prost(uint64, repeated, tag = "2")]
    request_ids: Vec<u64>,
}

impl FromIterator<(u64, Unserved)> for RefusedBatch {
    fn from_iter<I: IntoIterator<Item = (u64, Unserved)>>(commands: I) -> Self {
        let encoded = commands.into_iter().map(|(id, command)| {
            let mut response = Vec::new();
            message::encode(command.0, &command.response(), &mut response);
            (response, id)
        });
        let (responses, request_ids) = encoded.unzip();
        RefusedBatch { responses, request_ids }
    }
}
