//! Finds the commands that a message suggests, so that tests can run them as they were printed.

use anyhow::Context as _;
use pgcapture_harness::Result;

/// The first words of the commands. Other words after "pgcapture" are prose.
const NOUNS: &str = "apply cert cluster config consumer dev doctor dump explain export lag replica \
                     sink slot source start stream tail upgrade";

/// Returns the commands in a text, without the binary's name. Outside of backticks, a command ends with
/// its clause.
pub(crate) fn commands(text: &str) -> Vec<String> {
    let parts = text.split('`').enumerate();
    let found = parts.flat_map(|(number, part)| {
        // Skip "pgcapture" at the end of a default slot name, such as `shop_pgcapture`.
        let names = part.match_indices("pgcapture ");
        let names = names.filter(move |(at, _)| !part[..*at].ends_with('_'));
        names.map(move |(at, name)| {
            let rest = &part[at + name.len()..];
            let stops = [";", ", ", ")", "\n", ". ", "  "].map(|stop| rest.find(stop));
            let end = stops
                .into_iter()
                .flatten()
                .min()
                .filter(|_| number % 2 == 0);
            rest[..end.unwrap_or(rest.len())].trim_end_matches('.')
        })
    });
    let is_command = |line: &&str| {
        let noun = line.split(' ').next();
        NOUNS.split(' ').any(|known| Some(known) == noun)
    };
    found.filter(is_command).map(str::to_owned).collect()
}

/// Returns the first command in `text` that contains `words`.
pub(crate) fn printed(text: &str, words: &str) -> Result<String> {
    let found = commands(text).into_iter().find(|it| it.contains(words));
    found.with_context(|| format!("no command with \"{words}\" in: {text}"))
}
