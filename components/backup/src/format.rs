//! The format of a backup: its names, and its JSON documents. `docs/reference/backup-format.md` specifies it.
//!
//! A manifest names the indexes of its parts, an index names data files, and a data file's header
//! names its blocks. Each holds the checksums of the next, so every byte is checked before it is used.
//!
//! Every later release reads this format. Add fields with defaults, and never change one. A change
//! that an earlier release would misread needs a new [`FORMAT`].

pub(crate) mod data;

use std::collections::BTreeSet;

use bytes::Bytes;
use esker_client::ErrorKind;
use esker_client::bulk::{Family, Space};
use esker_model::{KeyRange, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::scope::{KeyKind, Scope};
use crate::{Error, Location, Result, time_of};

/// The newest format that this release reads. It adds transactional values that expire. Only the index
/// of a part with such values has it, so earlier releases restore every other backup.
pub const FORMAT: u64 = 2;

/// The format of all other documents.
pub(crate) const FIRST_FORMAT: u64 = 1;

/// Written last. A backup is complete if it has this file.
pub(crate) const MANIFEST: &str = "manifest.json";
/// Written first, and removed after the manifest is written.
pub(crate) const PLAN: &str = "plan.json";
/// Written before a backup's files are removed, and removed last.
pub(crate) const PRUNED: &str = "pruned";
/// The name prefix of the marker with which a restore protects a backup from `prune`.
pub(crate) const RESTORING: &str = "restoring-";
/// The folder with one folder for each part.
pub(crate) const DATA: &str = "data";
/// Written last in a part's folder.
pub(crate) const INDEX: &str = "index.json";
const METADATA: &str = "metadata.pb";

/// The id of the backup at a timestamp: its date, its time in UTC, and the timestamp's remainder. Ids
/// sort as their timestamps do.
pub(crate) fn id_of(at: Timestamp) -> String {
    let digits: String = time_of(at).chars().filter(char::is_ascii_digit).collect();
    let remainder = Timestamp::new(at.physical() % 1_000, at.logical()).0;
    format!("{}-{}-{remainder:07x}", &digits[..8], &digits[8..])
}

pub(crate) fn is_id(name: &str) -> bool {
    name.split('-').map(str::len).eq([8, 6, 7])
        && name.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// The fields that a backup's plan and its manifest share.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub id: String,
    /// The release that wrote it.
    pub release: String,
    pub cluster_id: u64,
    #[serde(with = "timestamp")]
    pub timestamp: Timestamp,
    pub parent: Option<Parent>,
    pub scope: Scope,
    /// Whether the raw keys of all regions show one moment. Since release 0.3.0, that moment is
    /// `timestamp`.
    pub raw_consistent: bool,
    /// The ranges in which the section `base` replaces all earlier backups: sorted and disjoint.
    pub rebased: Vec<Span>,
}

impl Header {
    /// Whether two backups cover the same keys of the same cluster.
    pub fn is_same_series(&self, other: &Header) -> bool {
        (self.cluster_id, &self.scope) == (other.cluster_id, &other.scope)
    }

    /// The timestamp after which an increment holds every version.
    pub fn since(&self) -> Option<Timestamp> {
        self.parent.as_ref().map(|parent| parent.timestamp)
    }

    /// The path of a file in one of the backup's parts.
    pub fn path(&self, part: &str, file: &str) -> String {
        format!("{}/{DATA}/{part}/{file}", self.id)
    }
}

/// The backup that an increment builds on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Parent {
    pub id: String,
    #[serde(with = "timestamp")]
    pub timestamp: Timestamp,
    /// The checksum of its manifest.
    pub sha256: String,
}

/// The plan of a running backup, which lists the slices to copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    #[serde(flatten)]
    pub header: Header,
    pub slices: Vec<Slice>,
    /// The id of the cut that the stores keep of the raw keys, if the backup is consistent and has raw keys.
    #[serde(default)]
    pub cut: Option<u64>,
    /// How long after its last write the backup may still be running, or resume.
    #[serde(default)]
    pub resume_within_s: Option<u64>,
}

/// One unit of work: the keys of one kind in some neighbouring regions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub kind: KeyKind,
    pub range: Span,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    #[serde(flatten)]
    pub header: Header,
    /// The deletions of ranges that may have happened between the parent's timestamp, or else the
    /// backup's own, and the end of the copy.
    pub destroyed: Vec<Destroyed>,
    /// The restores into the cluster that were unfinished while it ran. Only release 0.2.0 completed such a backup.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub restores: BTreeSet<String>,
    /// The keyspaces, rules and settings.
    pub metadata: MetadataFile,
    /// The parts: one for each slice that has records. The parts of one kind are in key order.
    pub parts: Vec<Part>,
}

impl Manifest {
    pub fn totals(&self) -> Totals {
        self.parts.iter().map(|part| part.totals).sum()
    }
}

/// A deletion of a range of transactional keys with all their versions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Destroyed {
    pub(crate) range: Span,
    /// It happened at or after this timestamp.
    #[serde(with = "timestamp")]
    pub began: Timestamp,
    /// It happened at or before this one.
    #[serde(with = "timestamp")]
    pub ended: Timestamp,
    /// No version that it removed was committed between this timestamp and `began`.
    #[serde(with = "timestamp")]
    pub newest_lost: Timestamp,
}

impl Destroyed {
    /// The deleted keys, or a range around them.
    pub fn range(&self) -> &KeyRange {
        &self.range.0
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MetadataFile {
    pub folder: String,
    pub sha256: String,
}

impl MetadataFile {
    pub async fn write(location: &Location, header: &Header, content: Bytes) -> Result<Self> {
        let folder = format!("metadata-{:08x}", rand::random::<u32>());
        let file = MetadataFile { folder, sha256: sha256(&content) };
        location.write(&header.path(&file.folder, METADATA), content).await?;
        Ok(file)
    }

    pub async fn read(&self, location: &Location, header: &Header) -> Result<Bytes> {
        let path = header.path(&self.folder, METADATA);
        let content = location.read(&path).await?;
        if sha256(&content) != self.sha256 {
            return Err(location.corrupt(&path, ALTERED));
        }
        Ok(content)
    }
}

/// The files that were written for one slice.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub folder: String,
    /// The checksum of its index.
    pub sha256: String,
    pub range: Span,
    pub sections: Vec<Section>,
    pub totals: Totals,
}

impl Part {
    pub fn new(folder: String, sha256: String, index: &Index) -> Self {
        let mut sections: Vec<_> = index.files.iter().map(|file| file.section).collect();
        sections.sort();
        sections.dedup();
        let totals = index.files.iter().map(DataFile::totals).sum();
        Part { folder, sha256, range: index.range.clone(), sections, totals }
    }

    pub async fn index(&self, location: &Location, header: &Header) -> Result<Index> {
        let path = header.path(&self.folder, INDEX);
        let (index, sha256) = read_document(location, &path).await?;
        if sha256 != self.sha256 {
            return Err(location.corrupt(&path, "is not the file that the manifest names"));
        }
        Ok(index)
    }

    /// The files that are missing or have a wrong size, each with its error.
    pub async fn check_sizes(
        &self,
        location: &Location,
        header: &Header,
        files: &[DataFile],
    ) -> Result<Vec<(String, Error)>> {
        let listing = location.list(&header.path(&self.folder, "")).await?;
        let fault = |file: &DataFile| {
            let (path, expected) = (header.path(&self.folder, &file.name), file.size);
            match listing.size_of(&file.name) {
                None => Some(location.missing(&path)),
                Some(size) if size == expected => None,
                Some(size) => {
                    let fault = if size < expected { "is truncated" } else { "was altered" };
                    let fault = format!("{fault}: it has {size} bytes, and not {expected}");
                    Some(location.corrupt(&path, fault))
                }
            }
        };
        Ok(files.iter().filter_map(|file| Some((file.name.clone(), fault(file)?))).collect())
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Index {
    /// The slice's position in the plan.
    pub slice: usize,
    pub range: Span,
    /// The data files. Those of one section are in key order.
    pub files: Vec<DataFile>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DataFile {
    pub name: String,
    pub section: Section,
    pub size: u64,
    pub header_size: u64,
    pub header_sha256: String,
    #[serde(with = "key")]
    pub first_key: Bytes,
    #[serde(with = "key")]
    pub last_key: Bytes,
    pub records: u64,
    /// The size of the keys and values.
    pub bytes: u64,
}

impl DataFile {
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.last_key >= *range.start() && range.is_above(&self.first_key)
    }

    pub fn totals(&self) -> Totals {
        let totals = Totals { files: 1, stored_bytes: self.size, ..Totals::default() };
        totals + Totals::of(self.section.kind(), self.records, self.bytes)
    }
}

/// One sorted sequence of records in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Section {
    /// The transactional values in the rebased ranges, at the parent's timestamp or else the backup's.
    Base,
    /// The transactional versions since the parent, with deletions. Those of a key are newest first.
    Versions,
    /// The raw pairs that differ from the parent's, with deletions.
    Raw,
    RawLock,
    RawWrite,
}

impl Section {
    pub fn of_family(family: Family) -> Section {
        match family {
            Family::Default => Section::Raw,
            Family::Lock => Section::RawLock,
            Family::Write => Section::RawWrite,
        }
    }

    /// The section that holds the current values of a space.
    pub fn of_space(space: Space) -> Section {
        match space {
            Space::Txn => Section::Base,
            Space::Raw(family) => Section::of_family(family),
        }
    }

    pub fn kind(self) -> KeyKind {
        if matches!(self, Section::Base | Section::Versions) { KeyKind::Txn } else { KeyKind::Raw }
    }
}

/// How much a backup holds, or an operation handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Totals {
    /// Transactional values. In an increment: versions, with deletions.
    pub txn_records: u64,
    /// Raw pairs. In an increment: changes, with deletions.
    pub raw_records: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
    /// Data files.
    pub files: u64,
    /// The size of the data files.
    pub stored_bytes: u64,
}

impl Totals {
    pub(crate) fn of(kind: KeyKind, records: u64, bytes: u64) -> Self {
        match kind {
            KeyKind::Txn => Totals { txn_records: records, bytes, ..Totals::default() },
            KeyKind::Raw => Totals { raw_records: records, bytes, ..Totals::default() },
        }
    }
}

impl std::ops::Add for Totals {
    type Output = Totals;

    fn add(self, other: Totals) -> Totals {
        Totals {
            txn_records: self.txn_records.saturating_add(other.txn_records),
            raw_records: self.raw_records.saturating_add(other.raw_records),
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
            stored_bytes: self.stored_bytes.saturating_add(other.stored_bytes),
        }
    }
}

impl std::iter::Sum for Totals {
    fn sum<I: Iterator<Item = Totals>>(totals: I) -> Totals {
        totals.fold(Totals::default(), |sum, totals| sum + totals)
    }
}

/// A range of keys in JSON: two keys in hexadecimal. An empty end means no end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Bounds", into = "Bounds")]
pub(crate) struct Span(pub KeyRange);

#[derive(Serialize, Deserialize)]
struct Bounds {
    #[serde(with = "key")]
    start: Bytes,
    #[serde(with = "key")]
    end: Bytes,
}

impl From<Span> for Bounds {
    fn from(Span(range): Span) -> Bounds {
        Bounds { start: range.start().clone(), end: range.end().cloned().unwrap_or_default() }
    }
}

impl TryFrom<Bounds> for Span {
    type Error = String;

    fn try_from(Bounds { start, end }: Bounds) -> Result<Span, String> {
        let range = KeyRange::new(start, Some(end).filter(|end| !end.is_empty()));
        range.map(Span).map_err(|error| error.to_string())
    }
}

mod key {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(key))
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Bytes, D::Error> {
        let key = hex::decode(String::deserialize(deserializer)?);
        key.map(Bytes::from).map_err(serde::de::Error::custom)
    }
}

mod timestamp {
    use esker_model::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(at.0)
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Timestamp, D::Error> {
        u64::deserialize(deserializer).map(Timestamp)
    }
}

pub(crate) const ALTERED: &str = "was altered or truncated: its checksum is wrong";

/// A document's first line, given the bytes after it.
fn first_line(format: u64, body: &[u8]) -> String {
    format!("{{\"format\": {format}, \"sha256\": \"{}\", \"content\":\n", sha256(body))
}

/// A document as it is stored: JSON whose first line has the format and the checksum of the other lines.
pub(crate) fn encode_document(content: &impl Serialize) -> Bytes {
    encode_document_as(FIRST_FORMAT, content)
}

pub(crate) fn encode_document_as(format: u64, content: &impl Serialize) -> Bytes {
    let body = serde_json::to_string_pretty(content).expect("documents are plain data") + "\n}\n";
    (first_line(format, body.as_bytes()) + &body).into()
}

/// Reads and checks a document. Returns it with the checksum of its file.
pub(crate) async fn read_document<T: DeserializeOwned>(
    location: &Location,
    path: &str,
) -> Result<(T, String)> {
    #[derive(Deserialize)]
    struct Version {
        format: u64,
    }
    #[derive(Deserialize)]
    struct Document<T> {
        content: T,
    }
    let bytes = location.read(path).await?;
    if let Ok(Version { format }) = serde_json::from_slice(&bytes)
        && format > FORMAT
    {
        return Err(Error::new(
            ErrorKind::NewerFormat,
            format!(
                "{} has format {format}, and this release reads up to {FORMAT}: use a later release",
                location.describe(path)
            ),
        ));
    }
    let line_end = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let (line, body) = bytes.split_at(line_end);
    if !(FIRST_FORMAT..=FORMAT).any(|format| line == first_line(format, body).as_bytes()) {
        let hint = if line.ends_with(b"\r\n") { "; it was copied as text, with CRLF" } else { "" };
        return Err(location.corrupt(path, format_args!("{ALTERED}{hint}")));
    }
    match serde_json::from_slice::<Document<T>>(&bytes) {
        Ok(document) => Ok((document.content, sha256(&bytes))),
        Err(error) => Err(location.corrupt(path, format_args!("cannot be read: {error}"))),
    }
}
