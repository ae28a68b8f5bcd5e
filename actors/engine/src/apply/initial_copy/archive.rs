//! Selects the entries of a `pg_dump` archive that a logical replica needs: the captured tables and
//! their dependencies.
//!
//! `pg_restore --list` shows each entry with its object's catalog and OID, and `--use-list` prints
//! the SQL of the selected entries. Entries without an object are matched to a relation by name.

use std::collections::BTreeSet;

use crate::dump::TableName;

/// An object as `pg_depend` identifies it: its catalog's OID and its own OID.
pub type ObjectId = (u32, u32);

/// Entry types that have no object of their own and belong to the relation that they name.
const RELATION_ENTRIES: [&str; 3] = ["TABLE ATTACH ", "INDEX ATTACH ", "SEQUENCE OWNED BY "];

/// pgcapture's own entries that are not inside the `pgcapture` schema.
const PGCAPTURE_ENTRIES: [&str; 8] = [
    "EVENT TRIGGER - pgcapture_ddl_command_",
    "EVENT TRIGGER - pgcapture_start_",
    "EVENT TRIGGER - pgcapture_end_",
    "EVENT TRIGGER - pgcapture_drop_",
    "EVENT TRIGGER - pgcapture_rewrite_",
    "EVENT TRIGGER - !pgcapture_",
    "EXTENSION - pgcapture ",
    "COMMENT - EXTENSION \"pgcapture\" ",
];

/// The fixed OID of `pg_namespace`. Schemas are created separately, because an existing schema can
/// be reused.
const SCHEMAS: u32 = 2615;

/// The objects that a logical replica needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredObjects {
    pub objects: BTreeSet<ObjectId>,
    /// The tables, indexes and sequences among `objects`.
    pub relations: BTreeSet<TableName>,
}

/// Returns the needed lines of an archive's table of contents, in their original order.
#[must_use]
pub fn choose(list: &str, needed: &RequiredObjects) -> String {
    let relations = needed.relations.iter();
    // The table of contents prints line breaks in names as spaces.
    let relations: BTreeSet<String> = relations
        .map(|name| format!("{} {}", name.schema, name.table).replace(['\r', '\n'], " "))
        .collect();
    let is_needed = |line: &&str| match entry(line) {
        Some(((SCHEMAS, _), _)) | None => false,
        Some(((0, _), what)) => RELATION_ENTRIES
            .iter()
            .filter_map(|kind| what.strip_prefix(kind))
            .any(|named| names_relation(named, &relations)),
        Some((object, _)) => needed.objects.contains(&object),
    };
    let lines = list.lines().filter(is_needed);
    lines.map(|line| format!("{line}\n")).collect()
}

/// Returns the lines of an archive's list except pgcapture's own objects.
#[must_use]
pub fn choose_all(list: &str, has_extension_comments: bool) -> String {
    let is_omitted = |what: &str| {
        PGCAPTURE_ENTRIES.iter().any(|kind| what.starts_with(kind))
            || what.starts_with("TRIGGER ") && what.contains(" pgcapture_fence ")
            || !has_extension_comments && what.starts_with("COMMENT - EXTENSION ")
    };
    let lines = list
        .lines()
        .filter(|line| entry(line).is_some_and(|(_, what)| !is_omitted(what)));
    lines.map(|line| format!("{line}\n")).collect()
}

/// Parses a line such as `216; 1259 16397 TABLE app orders postgres`.
pub(super) fn entry(line: &str) -> Option<(ObjectId, &str)> {
    let (number, rest) = line.split_once("; ")?;
    number.parse::<u32>().ok()?;
    let (catalog, rest) = rest.split_once(' ')?;
    let (oid, what) = rest.split_once(' ')?;
    Some(((catalog.parse().ok()?, oid.parse().ok()?), what))
}

/// Returns whether the text `schema name owner` refers to one of `relations`. Each of the three
/// parts may contain spaces.
fn names_relation(named: &str, relations: &BTreeSet<String>) -> bool {
    let ends = named.match_indices(' ').map(|(at, _)| at);
    let mut names = ends.filter_map(|end| named.get(..end));
    names.any(|name| relations.contains(name))
}

/// Returns the statements of a script printed by `pg_restore`. Strips the `psql` meta-commands, and
/// the settings, which an older server may not support.
#[must_use]
pub(super) fn statements(script: &str) -> &str {
    // `pg_restore --verbose` prints the second form of heading.
    let headings = ["\n--\n-- Name: ", "\n--\n-- TOC entry "];
    let Some(start) = headings.iter().filter_map(|it| script.find(it)).min() else {
        return "";
    };
    // The tablespace and access method of the first object are set before its heading.
    let header = script.get(..start).unwrap_or_default();
    let start = header.find("\nSET default_table").unwrap_or(start);
    let body = script.get(start..).unwrap_or_default();
    let end = body.rfind("\n--\n-- PostgreSQL database dump complete");
    end.and_then(|end| body.get(..end)).unwrap_or(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::initial_copy::without_tablespaces;

    const LIST: &str = "\
;
; Archive created at 2030-01-01 00:00:00 UTC
;     Dump Version: 1.14-0
;
6; 2615 16384 SCHEMA - app postgres
849; 1247 16386 TYPE app mood postgres
226; 1255 16444 FUNCTION app trg() postgres
216; 1259 16397 TABLE app my orders postgres
222; 1259 16437 TABLE public secret postgres
3411; 0 0 SEQUENCE OWNED BY public lines_id_seq some body
3233; 0 0 TABLE ATTACH public ev_1 postgres
3234; 0 0 TABLE ATTACH public ev_2 postgres
3398; 0 16427 ROW SECURITY public ev_1 postgres
3399; 6104 16447 PUBLICATION - pub postgres
";

    #[test]
    fn an_entry_is_selected_by_its_object_id_or_relation_name() {
        let name = |schema: &str, table: &str| TableName {
            schema: schema.to_owned(),
            table: table.to_owned(),
        };
        let needed = RequiredObjects {
            objects: [(2615, 16_384), (1247, 16_386), (1259, 16_397)].into(),
            relations: [name("public", "ev_1"), name("public", "lines_id_seq")].into(),
        };
        let chosen = choose(LIST, &needed);
        let numbers: Vec<_> = chosen
            .lines()
            .filter_map(|it| it.split(';').next())
            .collect();
        assert_eq!(numbers, ["849", "216", "3411", "3233"]);
    }

    #[test]
    fn the_first_object_keeps_its_tablespace_unless_that_is_missing() {
        let script =
            "SET row_security = off;\n\nSET default_tablespace = \"fast\";\n\n--\n-- Name: t\n";
        let left = statements(script);
        assert_eq!(
            left,
            "\nSET default_tablespace = \"fast\";\n\n--\n-- Name: t\n"
        );
        assert_eq!(without_tablespaces(left, &["slow".to_owned()]), left);
        assert!(!without_tablespaces(left, &["fast".to_owned()]).contains("fast"));
    }

    #[test]
    fn a_dump_script_is_stripped_to_its_object_definitions() {
        let script = "--\n-- PostgreSQL database dump\n--\n\n\\restrict x\n\nSET transaction_timeout = 0;\n\
                      \n--\n-- Name: t; Type: TABLE; Schema: public; Owner: -\n--\n\nCREATE TABLE t ();\n\n\
                      \n--\n-- PostgreSQL database dump complete\n--\n\n\\unrestrict x\n";
        let left = statements(script);
        assert!(left.contains("CREATE TABLE t ();"), "{left}");
        assert!(
            !left.contains("restrict") && !left.contains("SET"),
            "{left}"
        );
        assert_eq!(statements("--\n-- PostgreSQL database dump\n--\n"), "");
    }
}
