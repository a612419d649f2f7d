//! Writes one part: its data files as they fill, and then its index.
//!
//! Each attempt at a slice has a folder of its own, so no file is ever written twice, and a folder
//! with an index is whole.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;

use esker_client::bulk::Entry;

use crate::format::data::FileBuilder;
use crate::format::{
    FIRST_FORMAT, FORMAT, Header, INDEX, Index, Part, Section, Span, encode_document_as, sha256,
};
use crate::{Location, Result};

/// A file ends once its records take this much memory when decoded. It is built in memory, and written
/// by one request.
const FILE_BYTES: usize = 8 << 20;

pub(crate) struct PartWriter<'a> {
    location: &'a Location,
    header: &'a Header,
    folder: String,
    open: BTreeMap<Section, FileBuilder>,
    index: Index,
    /// The oldest format that can hold the records so far.
    format: u64,
}

impl<'a> PartWriter<'a> {
    pub fn new(location: &'a Location, header: &'a Header, slice: usize, range: Span) -> Self {
        PartWriter {
            location,
            header,
            folder: format!("{slice:03}-{:08x}", rand::random::<u32>()),
            open: BTreeMap::new(),
            index: Index { slice, range, files: Vec::new() },
            format: FIRST_FORMAT,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Appends a record to a section, in ascending order.
    pub async fn push(&mut self, section: Section, entry: &Entry) -> Result<()> {
        let builder = match self.open.entry(section) {
            Slot::Occupied(slot) => slot.into_mut(),
            Slot::Vacant(slot) => slot.insert(FileBuilder::new()?),
        };
        builder.push(entry)?;
        if entry.expires_at_ms.is_some() {
            self.format = FORMAT;
        }
        if builder.weight() >= FILE_BYTES {
            self.flush(section).await?;
        }
        Ok(())
    }

    async fn flush(&mut self, section: Section) -> Result<()> {
        let name = format!("{:06}.data", self.index.files.len());
        let Some(builder) = self.open.get_mut(&section) else { return Ok(()) };
        if let Some((file, content)) = builder.finish(name, section)? {
            self.location.write(&self.header.path(&self.folder, &file.name), content).await?;
            self.index.files.push(file);
        }
        Ok(())
    }

    pub async fn finish(mut self) -> Result<Part> {
        let sections: Vec<Section> = self.open.keys().copied().collect();
        for section in sections {
            self.flush(section).await?;
        }
        let document = encode_document_as(self.format, &self.index);
        let part = Part::new(self.folder, sha256(&document), &self.index);
        self.location.write(&self.header.path(&part.folder, INDEX), document).await?;
        Ok(part)
    }
}
