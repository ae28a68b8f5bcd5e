//! Splits tables into pieces (page ranges), which the initial copy transfers in parallel.

use crate::dump::PageRange;

/// Target size of a piece. Small enough that parallel streams finish at about the same time, no
/// statement on the source runs for long, and progress is visible. Large enough that the per-piece
/// overhead is negligible.
pub const PIECE_BYTES: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableSize {
    /// Number of heap pages.
    pub pages: u32,
    /// Total size, including TOASTed values.
    pub bytes: u64,
}

/// A page range of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Index of the table in the input of `cut`.
    pub table: usize,
    pub pages: PageRange,
    /// This piece's share of the table's bytes.
    pub bytes: u64,
}

/// Splits tables into pieces of about `piece_bytes`, smallest table first. Staging and queue tables are thus
/// copied before their next `TRUNCATE`, which would restart the copy. A table's last piece is
/// open-ended, because the table may have grown since it was measured.
#[must_use]
pub fn cut(tables: &[TableSize], piece_bytes: u64) -> Vec<Piece> {
    let mut order: Vec<_> = tables.iter().enumerate().collect();
    order.sort_by_key(|(_, size)| size.bytes);
    let pieces = order.into_iter().flat_map(|(table, size)| {
        let count = size.bytes.div_ceil(piece_bytes.max(1));
        let count = count.clamp(1, u64::from(size.pages.max(1)));
        let page = move |nth: u64| u32::try_from(u64::from(size.pages) * nth / count);
        (0..count).map(move |nth| Piece {
            table,
            pages: PageRange {
                first: page(nth).unwrap_or(PageRange::OPEN),
                last: match page(nth + 1) {
                    Ok(next) if nth + 1 < count => next.saturating_sub(1),
                    _ => PageRange::OPEN,
                },
            },
            bytes: size.bytes / count,
        })
    });
    pieces.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_small_table_is_one_piece_and_comes_first() {
        let size = |pages, bytes| TableSize { pages, bytes };
        let pieces = cut(&[size(10, 1_000), size(0, 0)], 400);
        let rendered: Vec<_> = pieces
            .iter()
            .map(|it| (it.table, it.pages.to_string()))
            .collect();
        let expected = [(1, "0-"), (0, "0-2"), (0, "3-5"), (0, "6-")];
        assert_eq!(
            rendered,
            expected.map(|(table, pages)| (table, pages.to_owned()))
        );
    }

    proptest! {
        #[test]
        fn pieces_cover_every_page_once(
            pages in 0..100_000_u32,
            bytes in 0..(1_u64 << 40),
            piece_bytes in 1..(1_u64 << 34),
        ) {
            let mut next = Some(0);
            for piece in cut(&[TableSize { pages, bytes }], piece_bytes) {
                prop_assert_eq!(Some(piece.pages.first), next);
                prop_assert!(piece.pages.first <= piece.pages.last);
                next = piece.pages.last.checked_add(1);
            }
            prop_assert_eq!(next, None, "the last one is open ended");
        }
    }
}
