//! Finds the materialized views that the application refreshed after a switchover had refreshed their copies.

use std::collections::BTreeMap;

use super::schema::unquoted;

/// A materialized view's data file and whether it is populated. A non-concurrent refresh replaces the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewFile {
    pub file: u32,
    pub is_populated: bool,
}

/// The materialized views of a database by name.
pub type ViewFiles = BTreeMap<String, ViewFile>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LateRefreshes {
    /// The views that are populated in only one of the databases.
    pub differing: Vec<String>,
    /// The views whose copies may have older rows.
    pub outdated: Vec<String>,
}

impl LateRefreshes {
    /// Compares the source's views `before` the switchover's own refreshes and `now`, and classifies
    /// those that changed.
    #[must_use]
    pub fn find(before: &ViewFiles, now: &ViewFiles, replica: &ViewFiles) -> Self {
        let mut late = Self::default();
        let replica: ViewFiles = replica
            .iter()
            .map(|(name, it)| (unquoted(name), *it))
            .collect();
        for (name, view) in now {
            let Some(copy) = replica
                .get(&unquoted(name))
                .filter(|_| before.get(name) != Some(view))
            else {
                continue;
            };
            let was_populated = before.get(name).map(|it| it.is_populated);
            // The switchover has already reported a view that it failed to populate.
            if copy.is_populated != view.is_populated && was_populated != Some(view.is_populated) {
                late.differing.push(name.clone());
            } else if copy.is_populated {
                late.outdated.push(name.clone());
            }
        }
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_only_one_version_quotes_is_matched() {
        let views = |name: &str, file| {
            ViewFiles::from([(
                name.to_owned(),
                ViewFile {
                    file,
                    is_populated: true,
                },
            )])
        };
        let late = LateRefreshes::find(
            &views("s.json", 1),
            &views("s.json", 2),
            &views("s.\"json\"", 1),
        );
        assert_eq!(late.outdated, ["s.json"]);
    }

    #[test]
    fn only_a_view_that_has_changed_on_the_source_is_reported() {
        let views = |view: Option<(u32, bool)>| {
            let view = view.map(|(file, is_populated)| ViewFile { file, is_populated });
            ViewFiles::from_iter(view.map(|it| ("v".to_owned(), it)))
        };
        for (before, now, is_copy_populated, counts) in [
            (Some((1, true)), (1, true), true, (0, 0)),
            // The user has accepted that the switchover failed to refresh the replica's copy.
            (Some((1, true)), (1, true), false, (0, 0)),
            (Some((1, true)), (2, true), false, (0, 0)),
            (Some((1, true)), (2, true), true, (0, 1)),
            (Some((1, false)), (2, true), false, (1, 0)),
            (Some((1, true)), (2, false), true, (1, 0)),
            // A new or renamed view may have been refreshed too.
            (None, (2, true), true, (0, 1)),
            (None, (2, true), false, (1, 0)),
        ] {
            let replica = views(Some((9, is_copy_populated)));
            let late = LateRefreshes::find(&views(before), &views(Some(now)), &replica);
            let found = (late.differing.len(), late.outdated.len());
            assert_eq!(found, counts, "{before:?} {now:?}");
        }
    }
}
