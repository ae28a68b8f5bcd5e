//! Tables, and the division of a long list into pages.

use askama::Template;

use super::markup::Html;
use crate::{params::Params, paths};

/// Maximum number of rows on a page.
const PAGE_ROWS: usize = 50;

/// On a phone, each row becomes a block of labelled values.
#[derive(Template)]
#[template(path = "table.html")]
pub(crate) struct Table {
    /// Each heading, and whether its column is aligned to the right.
    columns: Vec<(&'static str, bool)>,
    rows: Vec<Vec<Html>>,
}

impl Table {
    /// A heading that starts with `>` marks a column of numbers.
    pub(crate) fn new<const N: usize>(
        headings: [&'static str; N],
        rows: impl IntoIterator<Item = [Html; N]>,
    ) -> Self {
        Self {
            columns: headings
                .map(|it| (it.trim_start_matches('>'), it.starts_with('>')))
                .into(),
            rows: rows.into_iter().map(Vec::from).collect(),
        }
    }
}

/// The position of a page in its list, with links to its neighbours.
#[derive(Template)]
#[template(path = "pager.html")]
pub(crate) struct Pager {
    first: usize,
    last: usize,
    total: usize,
    previous: Option<String>,
    next: Option<String>,
}

/// Returns the page of `items` that the parameter `page` selects. The links keep the parameter `q`.
pub(crate) fn paginate<T>(items: Vec<T>, path: &str, params: &Params) -> (Vec<T>, Pager) {
    let total = items.len();
    let count = total.div_ceil(PAGE_ROWS).max(1);
    let page = params.get("page").parse().unwrap_or(1).clamp(1, count);
    let link = |page: usize| {
        paths::with_query(path, &[("q", params.get("q")), ("page", &page.to_string())])
    };
    let skipped = (page - 1) * PAGE_ROWS;
    let pager = Pager {
        first: skipped + 1,
        last: total.min(skipped + PAGE_ROWS),
        total,
        previous: (page > 1).then(|| link(page - 1)),
        next: (page < count).then(|| link(page + 1)),
    };
    (
        items.into_iter().skip(skipped).take(PAGE_ROWS).collect(),
        pager,
    )
}
