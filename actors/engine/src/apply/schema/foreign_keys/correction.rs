//! Gives a replica's foreign keys the source's order by exchanging the names of their triggers.
//!
//! Partitions are not corrected. Every new partition would get the wrong order again.

use super::{Trigger, grouped, reordered};
use crate::apply::schema::{key_list, unquoted};

/// The correction of one referenced table.
#[derive(Debug, PartialEq, Eq)]
pub struct Correction {
    pub table: String,
    /// Lists the keys whose order matters, in the source's order.
    pub keys: String,
    /// Must run in one transaction.
    pub sql: String,
}

/// Both lists of triggers must be in firing order.
#[must_use]
pub fn corrections(source: &[Trigger], replica: &[Trigger]) -> Vec<Correction> {
    let [wanted, actual] = [source, replica].map(|triggers| {
        let plain = triggers.iter().filter(|it| it.table == it.referenced.root);
        grouped(plain, |it| it.table.as_str())
    });
    let corrections = reordered(source, replica).into_iter().filter_map(|it| {
        Some(Correction {
            table: unquoted(it.table),
            keys: key_list(&it.source),
            sql: renames(it.table, wanted.get(it.table)?, actual.get(it.table)?)?,
        })
    });
    corrections.collect()
}

/// Returns `None` if the two tables have different keys.
fn renames(table: &str, wanted: &[&Trigger], actual: &[&Trigger]) -> Option<String> {
    if wanted.len() != actual.len() {
        return None;
    }
    let rename = |from: &str, to: &str| format!("ALTER TRIGGER {from} ON {table} RENAME TO {to};");
    let (mut releases, mut assignments) = (Vec::new(), Vec::new());
    for (place, (wanted, holder)) in wanted.iter().zip(actual).enumerate() {
        let trigger = actual.iter().find(|it| it.id() == wanted.id())?;
        if trigger.name != holder.name {
            let temporary = format!("pgcapture_reordered_{place}");
            releases.push(rename(&trigger.name, &temporary));
            assignments.push(rename(&temporary, &holder.name));
        }
    }
    Some([releases, assignments].concat().join(" "))
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Action, Event, tests::triggers},
        *,
    };

    const OWNER: (&str, Action) = ("c.a>p.id", Action::Cascade);
    const EDITOR: (&str, Action) = ("c.b>p.id", Action::Check);
    const OTHER: (&str, Action) = ("d.a>p.id", Action::Check);

    #[test]
    fn misplaced_triggers_exchange_their_names() {
        let source = triggers(Event::Delete, &[OWNER, OTHER, EDITOR]);
        let replica = triggers(Event::Delete, &[EDITOR, OTHER, OWNER]);
        let sql = "ALTER TRIGGER t2 ON p RENAME TO pgcapture_reordered_0; \
                   ALTER TRIGGER t0 ON p RENAME TO pgcapture_reordered_2; \
                   ALTER TRIGGER pgcapture_reordered_0 ON p RENAME TO t0; \
                   ALTER TRIGGER pgcapture_reordered_2 ON p RENAME TO t2;";
        assert_eq!(corrections(&source, &replica)[0].sql, sql);
    }

    #[test]
    fn a_harmless_order_and_different_keys_are_left_alone() {
        let source = triggers(Event::Delete, &[OWNER, OTHER, EDITOR]);
        let own = ("e.a>p.id", Action::Check);
        for keys in [
            &[OTHER, OWNER, EDITOR][..],
            &[EDITOR, OWNER],
            &[EDITOR, OWNER, own],
        ] {
            assert_eq!(corrections(&source, &triggers(Event::Delete, keys)), []);
        }
    }
}
