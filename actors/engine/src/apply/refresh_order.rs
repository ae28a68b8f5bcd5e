//! Orders the refreshes of materialized views whose dependencies become known only by refreshing them.
//!
//! The views are refreshed in rounds. A view is refreshed again in the next round if it read an unfinished view, or if
//! it failed, because outdated inputs can cause a failure. After a round in which no view finished, the failed views
//! count as finished. If none failed either, the rounds end. There are therefore at most as many rounds as views.

use std::collections::{BTreeMap, VecDeque};

/// The result of one refresh.
#[derive(Debug)]
pub enum Outcome {
    /// The refresh has succeeded, and has read these materialized views.
    Read(Vec<String>),
    Failed(String),
}

#[derive(Debug)]
pub struct RefreshOrder<'a> {
    unfinished: VecDeque<&'a str>,
    /// The number of refreshes since a view was last finished.
    repeats: usize,
    failures: BTreeMap<&'a str, String>,
}

impl<'a> RefreshOrder<'a> {
    /// Starts with the most likely order.
    pub fn new(views: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            unfinished: views.into_iter().collect(),
            repeats: 0,
            failures: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn next_view(&self) -> Option<&'a str> {
        let first = self.unfinished.front().copied();
        first.filter(|_| self.repeats < self.unfinished.len())
    }

    /// Records the refresh of [`Self::next_view`].
    pub fn record(&mut self, outcome: Outcome) {
        let Some(view) = self.unfinished.pop_front() else {
            return;
        };
        let is_finished = match outcome {
            Outcome::Read(inputs) => {
                self.failures.remove(view);
                !inputs
                    .iter()
                    .any(|it| self.unfinished.contains(&it.as_str()))
            }
            Outcome::Failed(reason) => {
                self.failures.insert(view, reason);
                false
            }
        };
        if is_finished {
            self.repeats = 0;
        } else {
            self.unfinished.push_back(view);
            self.repeats += 1;
        }
        if self.repeats == self.unfinished.len() {
            self.unfinished.retain(|it| !self.failures.contains_key(it));
            if self.unfinished.len() < self.repeats {
                self.repeats = 0;
            }
        }
    }

    /// Returns the reason if a view's last refresh has failed.
    #[must_use]
    pub fn failure(&self, view: &str) -> Option<&str> {
        self.failures.get(view).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the refreshes of views that are given with their inputs. The input `!` is a failure.
    fn refreshes(views: &[(&str, &str)]) -> String {
        let (mut order, mut done) = (
            RefreshOrder::new(views.iter().map(|it| it.0)),
            String::new(),
        );
        while let Some(view) = order.next_view() {
            done += view;
            order.record(match views.iter().find(|it| it.0 == view).unwrap().1 {
                "!" => Outcome::Failed("broken".to_owned()),
                inputs => Outcome::Read(
                    view.chars()
                        .chain(inputs.chars())
                        .map(String::from)
                        .collect(),
                ),
            });
        }
        for (view, inputs) in views {
            assert_eq!(order.failure(view).is_some(), *inputs == "!", "{view}");
        }
        done
    }

    #[test]
    fn a_view_is_refreshed_again_only_if_it_has_read_an_unfinished_one() {
        assert_eq!(refreshes(&[("a", ""), ("b", "a"), ("c", "b")]), "abc");
        assert_eq!(refreshes(&[("a", "b"), ("b", "c"), ("c", "")]), "abcaba");
    }

    #[test]
    fn cycles_and_failures_end_the_rounds() {
        assert_eq!(refreshes(&[("a", "b"), ("b", "a")]), "ab");
        assert_eq!(refreshes(&[("a", "!"), ("b", "a"), ("c", "")]), "abcabb");
        assert_eq!(refreshes(&[("a", "!"), ("b", "c"), ("c", "a")]), "abcbcb");
    }
}
