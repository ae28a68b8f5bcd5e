//! The interface of a JSON format.

use pgcapture_engine::{
    lsn::PgTime,
    sink::{cells::Cells, event::Event, table::Table},
};

use super::output::Output;

/// The format cannot represent a value. The reason names the column, but not the value. The output
/// may then end with part of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unencodable(pub String);

/// Appends JSON without line breaks.
pub trait Encoder: Send {
    /// Appends an event. `now` is the time of writing. Appends nothing for a schema event.
    ///
    /// # Errors
    ///
    /// See [`Unencodable`].
    fn event(&mut self, event: &Event, now: PgTime, out: &mut Output) -> Result<(), Unencodable>;

    /// Appends the key among a row's `cells`. Equal keys give equal bytes. Appends nothing if the
    /// table has no key.
    ///
    /// # Errors
    ///
    /// See [`Unencodable`].
    fn key(
        &mut self,
        table: &std::sync::Arc<Table>,
        cells: &Cells,
        out: &mut Output,
    ) -> Result<(), Unencodable>;

    /// Appends the key of a logical message.
    fn message_key(&mut self, prefix: &str, out: &mut Output);
}
