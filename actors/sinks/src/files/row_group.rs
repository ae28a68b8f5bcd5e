//! Encodes the only row group of a Parquet file, some rows at a time.
//!
//! The library's file writer takes one whole column after another. Here each column has a buffer of
//! its own instead, so that values are encoded and compressed while they are in the CPU's cache.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use parquet::{
    column::{
        page::{CompressedPage, PageWriteSpec, PageWriter},
        writer::{ColumnWriter, get_column_writer},
    },
    errors::ParquetError,
    file::{
        properties::WriterProperties,
        writer::{SerializedFileWriter, SerializedPageWriter, TrackedWrite},
    },
    schema::types::Type,
};

/// The finished pages of one column. It is shared because a column writer does not return its
/// page writer.
#[derive(Clone)]
struct Pages(Arc<Mutex<TrackedWrite<Vec<u8>>>>);

impl Pages {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(TrackedWrite::new(Vec::new()))))
    }

    fn lock(&self) -> MutexGuard<'_, TrackedWrite<Vec<u8>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PageWriter for Pages {
    fn write_page(&mut self, page: CompressedPage) -> Result<PageWriteSpec, ParquetError> {
        SerializedPageWriter::new(&mut self.lock()).write_page(page)
    }

    fn close(&mut self) -> Result<(), ParquetError> {
        SerializedPageWriter::new(&mut self.lock()).close()
    }
}

pub(super) struct RowGroup {
    file: SerializedFileWriter<Vec<u8>>,
    columns: Vec<(ColumnWriter<'static>, Pages)>,
}

impl RowGroup {
    pub(super) fn new(schema: Type, properties: WriterProperties) -> Result<Self, ParquetError> {
        let file = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::new(properties))?;
        let columns = file.schema_descr().columns().iter().map(|column| {
            let (pages, properties) = (Pages::new(), Arc::clone(file.properties()));
            let writer = get_column_writer(Arc::clone(column), properties, Box::new(pages.clone()));
            (writer, pages)
        });
        Ok(Self {
            columns: columns.collect(),
            file,
        })
    }

    /// Returns the writers in the order of the schema.
    pub(super) fn writers(&mut self) -> impl Iterator<Item = &mut ColumnWriter<'static>> {
        self.columns.iter_mut().map(|(writer, _)| writer)
    }

    /// Returns the content of the file.
    pub(super) fn finish(mut self) -> Result<Bytes, ParquetError> {
        let mut row_group = self.file.next_row_group()?;
        for (writer, pages) in self.columns {
            let metadata = writer.close()?;
            let pages = mem::replace(&mut *pages.lock(), TrackedWrite::new(Vec::new()));
            row_group.append_column(&Bytes::from(pages.into_inner()?), metadata)?;
        }
        row_group.close()?;
        Ok(self.file.into_inner()?.into())
    }
}
