//! The components of a page. Each is a template in `templates/`, which escapes every text.
//!
//! [`Html`] can be made only from a template, so no string can become markup.

#[expect(
    clippy::let_underscore_must_use,
    reason = "askama generates it for an enum"
)]
pub(crate) mod blocks;
pub(crate) mod chart;
pub(crate) mod form;
pub(crate) mod frame;
#[expect(
    clippy::let_underscore_must_use,
    reason = "askama generates it for an enum"
)]
pub(crate) mod inline;
mod markup;
pub(crate) mod table;

pub(crate) use self::markup::Html;
