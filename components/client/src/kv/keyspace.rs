//! Clients that have entered a keyspace.
//!
//! All of the client works with its caller's keys. The keyspace's prefix is added to a request just
//! before it is sent, and is removed from the response as it arrives. So results and errors never
//! show it, and `routing` is the only other module that knows of it.

mod messages;

use bytes::Bytes;
use esker_model::memcomparable;
use esker_rpc::feed::Keys;
use esker_rpc::ownership;
use esker_rpc::proto::keyspacepb::KeyspaceState;

use super::KvClient;
use super::request::Form;
use crate::error::{ClientError, ErrorKind};
pub(crate) use messages::HasKeys;

/// The keyspace that a client's requests name, in API v2.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Keyspace {
    /// The client adds the prefix to its caller's keys.
    Entered(u32),
    /// The caller's keys have the prefix already.
    Named(u32),
}

impl Keyspace {
    pub(super) fn id(self) -> u32 {
        let (Keyspace::Entered(id) | Keyspace::Named(id)) = self;
        id
    }
}

/// The bytes that a keyspace's raw or transactional keys begin with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefix {
    own: [u8; 4],
    /// The prefix of the next id, which is the upper bound of the keyspace.
    next: [u8; 4],
}

impl Prefix {
    pub(super) fn add(self, key: &[u8]) -> Bytes {
        [&self.own, key].concat().into()
    }

    pub(super) fn end(self) -> Bytes {
        Bytes::copy_from_slice(&self.next)
    }

    /// The least key of the keyspace that is not below a prefixed bound, if there is one.
    pub(super) fn first_key_from(self, bound: &Bytes) -> Option<Bytes> {
        if bound.starts_with(&self.own) {
            Some(bound.slice(self.own.len()..))
        } else {
            (bound[..] < self.own[..]).then(Bytes::new)
        }
    }
}

/// A change to all keys of a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rewrite {
    prefix: Prefix,
    is_outgoing: bool,
    /// Whether the keys on the wire are in memcomparable form.
    is_encoded: bool,
}

impl Rewrite {
    pub(super) fn outgoing(prefix: Prefix) -> Self {
        Rewrite { prefix, is_outgoing: true, is_encoded: false }
    }

    pub(super) fn incoming(prefix: Prefix) -> Self {
        Rewrite { prefix, is_outgoing: false, is_encoded: false }
    }

    /// The change feed names raw keys as they are stored.
    pub(super) fn of_feed(self, keys: Keys) -> Self {
        Rewrite { is_encoded: keys == Keys::Raw, ..self }
    }

    /// Rewrites a key or a lower bound. A store returns no key from outside the keyspace.
    fn key(self, key: &mut Bytes) {
        *key = if self.is_outgoing {
            self.wire_form(self.prefix.add(key))
        } else if self.is_encoded {
            self.prefix.first_key_from(&memcomparable::first_key_from(key)).unwrap_or_default()
        } else {
            self.prefix.first_key_from(key).unwrap_or_default()
        };
    }

    /// Rewrites an upper bound, which is empty for the caller if it is the end of the keyspace.
    fn end(self, end: &mut Bytes) {
        if self.is_outgoing && end.is_empty() {
            *end = self.wire_form(self.prefix.end());
        } else {
            self.key(end);
        }
    }

    fn wire_form(self, key: Bytes) -> Bytes {
        if self.is_encoded { memcomparable::encode(&key) } else { key }
    }
}

impl KvClient {
    /// Creates a keyspace, unless one of that name exists. A name has up to 64 letters, digits, `-`
    /// and `_`. With TLS this needs the role `admin`.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for a bad name, and those of any call of
    /// [`PlacementClient`](crate::PlacementClient). The call may be repeated.
    pub async fn create_keyspace(&self, name: &str) -> Result<(), ClientError> {
        self.call_placement(self.placement().calls().create_keyspace(name)).await
    }

    /// A client that sees only the keys of a keyspace, as if they were all keys. It shares this
    /// client's connections and deadline. Keyspaces do not nest.
    ///
    /// ```no_run
    /// # async fn example(kv: esker_client::KvClient) -> Result<(), esker_client::ClientError> {
    /// kv.create_keyspace("shop").await?;
    /// kv.keyspace("shop").await?.put("greeting", "hello").await?;
    /// assert_eq!(kv.get("greeting").await?, None);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such keyspace, and [`ErrorKind::Refused`] if it is not
    /// enabled, or if the client's certificate is confined to other keys.
    pub async fn keyspace(&self, name: &str) -> Result<KvClient, ClientError> {
        let found = self.call_placement(self.placement().calls().load_keyspace(name)).await?;
        let found = found.ok_or_else(|| {
            ClientError::labelled(ErrorKind::NotFound, format!("there is no keyspace `{name}`"))
        })?;
        if found.state() != KeyspaceState::Enabled {
            let state = found.state().as_str_name().to_lowercase();
            let why =
                format!("the keyspace `{name}` is {state}, and only an enabled one is served");
            return Err(ClientError::labelled(ErrorKind::Refused, why));
        }
        Ok(KvClient { keyspace: Some(Keyspace::Entered(found.id())), ..self.clone() })
    }

    /// Checks the client of an operation that names its keyspaces by its own options.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if this client has entered a keyspace.
    #[doc(hidden)]
    pub fn check_outside_keyspace(&self) -> Result<(), ClientError> {
        if self.prefix(Form::Raw).is_none() {
            return Ok(());
        }
        let why = "the client has entered a keyspace: pass the cluster's client, and name the \
                   keyspace in the options";
        Err(ClientError::labelled(ErrorKind::InvalidInput, why))
    }

    /// The prefix that this client adds to keys of a form.
    pub(super) fn prefix(&self, form: Form) -> Option<Prefix> {
        let Some(Keyspace::Entered(id)) = self.keyspace else { return None };
        let keys = match form {
            Form::Raw => Keys::Raw,
            Form::Transactional => Keys::Transactional,
            Form::Stored => return None,
        };
        Some(Prefix { own: ownership::prefix(keys, id), next: ownership::prefix(keys, id + 1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: Prefix = Prefix { own: *b"r\0\0\xff", next: *b"r\0\x01\0" };

    #[test]
    fn keys_and_open_ends_come_back_as_they_were_sent() {
        for keys in [Keys::Raw, Keys::Transactional] {
            for sent in ["", "\0", "k", "a key of more than one group"] {
                let (mut key, mut end) = (Bytes::from(sent), Bytes::from(sent));
                for rewrite in [Rewrite::outgoing(PREFIX), Rewrite::incoming(PREFIX)] {
                    rewrite.of_feed(keys).key(&mut key);
                    rewrite.of_feed(keys).end(&mut end);
                    assert!(!rewrite.is_outgoing || (key[0] == b'r' && end >= key));
                }
                assert_eq!((key, end), (sent.into(), sent.into()), "{keys:?}");
            }
        }
    }

    #[test]
    fn a_bound_outside_the_keyspace_is_its_start_or_its_end() {
        let first = |bound: &'static [u8]| PREFIX.first_key_from(&Bytes::from_static(bound));
        assert_eq!((first(b""), first(b"r\0")), (Some(Bytes::new()), Some(Bytes::new())));
        assert_eq!((first(b"r\0\x01"), first(b"s")), (None, None));
    }
}
