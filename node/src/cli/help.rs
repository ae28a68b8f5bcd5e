//! Layout of the top-level `--help`, which lists the Go-compatible commands in their own group.
//!
//! clap has no headings for subcommands, and hiding a command would also remove it from completions
//! and the reference. So each group is rendered from a copy of the command tree, and the results
//! become the help template.

use clap::Command;
use pgcapture_cli::Global;

/// The commands that exist for compatibility with the Go implementation.
const GO_COMMANDS: [&str; 7] = [
    "pg2pulsar",
    "pulsar2pg",
    "agent",
    "controller",
    "gateway",
    "configure",
    "version",
];

/// Sets the help template of the root command. Set any terminal width first, because the command
/// lists are wrapped here.
pub(super) fn with_groups(root: Command) -> Command {
    let style = root.get_styles().get_header();
    let heading = |text: &str| format!("{style}{text}:{style:#}");
    let own = command_list(root.clone(), &heading("Commands"), |name| {
        !GO_COMMANDS.contains(&name)
    });
    let go = command_list(
        root.clone().disable_help_subcommand(true),
        &heading("Go-compatible commands"),
        |name| GO_COMMANDS.contains(&name),
    );
    let options = heading(Global::HEADING);
    root.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{own}\n{go}\n{options}\n{{options}}{{after-help}}"
    ))
}

/// Renders a heading and the selected subcommands. The text ends with a newline.
fn command_list(root: Command, heading: &str, is_listed: impl Fn(&str) -> bool) -> String {
    let root = root.mut_subcommands(|command| {
        let is_hidden = command.is_hide_set() || !is_listed(command.get_name());
        command.hide(is_hidden)
    });
    let mut root = root.help_template(format!("{heading}\n{{subcommands}}"));
    root.render_help().ansi().to_string()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    /// Returns the root command. A width of 0 disables wrapping, so each command takes one line.
    fn root() -> Command {
        with_groups(Cli::command().term_width(0))
    }

    fn help(args: &[&str]) -> String {
        let line = ["pgcapture"].iter().chain(args);
        root().try_get_matches_from(line).unwrap_err().to_string()
    }

    fn headings(help: &str) -> Vec<&str> {
        let unindented = help.lines().filter(|line| !line.starts_with(' '));
        unindented.filter_map(|it| it.strip_suffix(':')).collect()
    }

    fn commands<'a>(help: &'a str, heading: &str) -> Vec<&'a str> {
        let lines = help.lines().skip_while(|line| *line != heading).skip(1);
        lines.map_while(|it| it.split_whitespace().next()).collect()
    }

    #[test]
    fn go_compatible_commands_are_listed_last_in_their_own_group() {
        let root = root();
        let names = root.get_subcommands().map(Command::get_name);
        let own = names.filter(|name| !GO_COMMANDS.contains(name));
        let own: Vec<_> = own.chain(["help"]).collect();
        for request in ["-h", "--help", "help"] {
            let help = help(&[request]);
            let expected = ["Commands", "Go-compatible commands", "Global options"];
            assert_eq!(headings(&help), expected, "{help}");
            assert_eq!(commands(&help, "Commands:"), own);
            assert_eq!(commands(&help, "Go-compatible commands:"), GO_COMMANDS);
            assert!(help.contains("--endpoint"), "{help}");
            assert!(help.contains("\nStart here:"), "{help}");
        }
    }

    #[test]
    fn grouping_hides_no_command() {
        assert!(root().get_subcommands().all(|it| !it.is_hide_set()));
    }

    #[test]
    fn own_options_come_before_global_options() {
        for (args, own_option) in [
            (&["start", "--help"][..], "--data-dir"),
            (&["source", "add", "-h"], "--dry-run"),
            (&["bench", "capture", "--help"], "--data "),
        ] {
            let help = help(args);
            let (own, global) = help.split_once("\nGlobal options:\n").unwrap();
            assert!(own.contains(own_option), "{help}");
            assert!(!own.contains("--endpoint <"), "{help}");
            assert!(global.contains("--endpoint <"), "{help}");
        }
    }
}
