//! Tests of what needs no cluster. They write backups of given records, as `create` would.

mod bad_files;
mod history;
mod pruning;
mod races;
mod s3;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use esker_client::bulk::{Entry, Metadata, Space};
use esker_model::{KeyRange, Timestamp};
use futures_util::TryStreamExt;
use object_store::ObjectStore;
use object_store::memory::InMemory;

use crate::chain::{Chain, read_manifest};
use crate::format::{
    Header, MANIFEST, Manifest, MetadataFile, PLAN, Parent, Plan, Section, Span, encode_document,
    id_of,
};
use crate::writer::PartWriter;
use crate::{Destroyed, Error, Location, Progress, Result, Selection, State, list, verify};

fn range(start: &str, end: &str) -> KeyRange {
    let key = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    KeyRange::new(key(start), Some(key(end)).filter(|end| !end.is_empty())).expect("not empty")
}

fn put(key: &str, value: &str) -> Entry {
    Entry::put(key.to_owned(), value.to_owned())
}

/// The content of a backup.
#[derive(Default)]
struct Layer {
    timestamp: u64,
    parent: Option<String>,
    /// Sorted within each section.
    records: Vec<(Section, Entry)>,
    destroyed: Vec<Destroyed>,
    restores: BTreeSet<String>,
}

/// A location in memory.
struct Bucket {
    store: Arc<InMemory>,
    location: Location,
}

impl Bucket {
    fn new() -> Self {
        let store = Arc::new(InMemory::new());
        Bucket { location: Location::new(store.clone(), "memory"), store }
    }

    async fn header(&self, layer: &Layer) -> Header {
        let mut parent = None;
        if let Some(id) = layer.parent.clone() {
            let (manifest, sha256) = read_manifest(&self.location, &id).await.expect("it exists");
            parent = Some(Parent { id, timestamp: manifest.header.timestamp, sha256 });
        }
        let rebased = match parent {
            Some(_) => layer.destroyed.iter().map(|destroyed| destroyed.range().clone()).collect(),
            None => vec![KeyRange::all()],
        };
        Header {
            id: id_of(Timestamp(layer.timestamp)),
            release: "test".to_owned(),
            cluster_id: 1,
            timestamp: Timestamp(layer.timestamp),
            parent,
            scope: Selection::default().resolve(None).expect("valid"),
            raw_consistent: false,
            rebased: crate::scope::coalesce(rebased).into_iter().map(Span).collect(),
        }
    }

    /// Writes a complete backup in two parts, and returns its id.
    async fn write(&self, layer: Layer) -> String {
        let (location, header, mut parts) = (&self.location, self.header(&layer).await, Vec::new());
        for (slice, range) in [range("", "m"), range("m", "")].into_iter().enumerate() {
            let mut writer = PartWriter::new(location, &header, slice, Span(range.clone()));
            for (section, entry) in layer.records.iter().filter(|(_, it)| range.contains(&it.key)) {
                writer.push(*section, entry).await.expect("memory takes it");
            }
            if !writer.is_empty() {
                parts.push(writer.finish().await.expect("memory takes it"));
            }
        }
        let metadata = MetadataFile::write(location, &header, Metadata::default().encode());
        let (metadata, id) = (metadata.await.expect("memory takes it"), header.id.clone());
        let Layer { destroyed, restores, .. } = layer;
        let manifest = Manifest { header, destroyed, restores, metadata, parts };
        self.replace(&format!("{id}/{MANIFEST}"), encode_document(&manifest)).await;
        id
    }

    /// A backup with one record.
    async fn add(&self, timestamp: u64, parent: Option<&str>) -> String {
        let records = vec![(Section::Raw, put("key", &timestamp.to_string()))];
        let parent = parent.map(str::to_owned);
        self.write(Layer { timestamp, parent, records, ..Layer::default() }).await
    }

    /// A backup that has only its plan.
    async fn begin(&self, timestamp: u64, parent: Option<&str>, resume_within_s: u64) -> String {
        let layer = Layer { timestamp, parent: parent.map(str::to_owned), ..Layer::default() };
        let header = self.header(&layer).await;
        let plan =
            Plan { header, slices: Vec::new(), cut: None, resume_within_s: Some(resume_within_s) };
        self.replace(&format!("{}/{PLAN}", plan.header.id), encode_document(&plan)).await;
        plan.header.id
    }

    async fn replace(&self, file: &str, content: impl Into<Bytes>) {
        let content: Bytes = content.into();
        self.location.write(file, content).await.expect("memory takes it");
    }

    /// Changes one bit of a backup's data, and returns the file's name.
    async fn alter(&self, id: &str) -> String {
        let is_data = |file: &String| file.starts_with(id) && file.ends_with(".data");
        let file = self.files().await.into_iter().find(is_data).expect("it has a record");
        let mut content = self.location.read(&file).await.expect("it is listed").to_vec();
        *content.last_mut().expect("it is not empty") ^= 1;
        self.replace(&file, content).await;
        file
    }

    async fn files(&self) -> Vec<String> {
        let files = self.store.list(None).map_ok(|file| file.location.to_string());
        files.try_collect().await.expect("memory lists")
    }

    async fn states(&self) -> Vec<State> {
        list(&self.location).await.expect("memory lists").iter().map(|it| it.state()).collect()
    }

    async fn verify_error(&self) -> Error {
        verify(&self.location, None, &Progress::new()).await.expect_err("a file is wrong")
    }

    /// What a restore would write.
    async fn read(&self, id: &str, space: Space, range: &KeyRange, at: u64) -> Result<Vec<Entry>> {
        let mut merged = Chain::load(&self.location, id).await?.read(space, range, Timestamp(at));
        let mut values = Vec::new();
        while let Some(batch) = merged.next_batch().await? {
            values.extend(batch);
        }
        Ok(values)
    }
}

/// Keys with their versions, oldest first.
type Versions = BTreeMap<String, Vec<(u64, Option<String>)>>;
