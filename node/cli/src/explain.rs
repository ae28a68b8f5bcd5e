//! `pgcapture explain CODE`: prints the full description of an error code.

use clap::{Args, ValueEnum};
use pgcapture_engine::codes::{self, ErrorCode, node};
use serde::Serialize;

use crate::{
    Failure, Format, Global,
    show::output::{self, Column, View},
};

/// Arguments of `explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// Error code such as PGC-S04 (default: list all codes).
    code: Option<String>,
    /// Print a page of docs/reference instead.
    #[arg(long, value_enum, value_name = "PAGE", hide = true)]
    pub reference: Option<Page>,
}

/// A page of the reference documentation. The main binary generates the pages, because it knows all
/// commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Page {
    Config,
    Cli,
    Errors,
    Metrics,
}

#[derive(Serialize)]
struct CodeView {
    code: &'static str,
    title: &'static str,
    text: &'static str,
    next: &'static str,
}

impl View for CodeView {
    const COLUMNS: &'static [Column] = &[
        ("CODE", false),
        ("TITLE", false),
        ("TEXT", true),
        ("NEXT", true),
    ];
    fn cells(&self) -> Vec<String> {
        [self.code, self.title, self.text, self.next]
            .map(str::to_owned)
            .into()
    }
}

impl From<&'static ErrorCode> for CodeView {
    fn from(known: &'static ErrorCode) -> Self {
        Self {
            code: known.code,
            title: known.title,
            text: known.text,
            next: known.next,
        }
    }
}

/// Prints the description of one error code, or lists all codes.
pub fn run(global: &Global, args: &ExplainArgs) -> Result<(), Failure> {
    let Some(code) = &args.code else {
        let all: Vec<CodeView> = codes::all().map(CodeView::from).collect();
        return Ok(output::list(global, &all)?);
    };
    let known = codes::find(code).ok_or_else(|| {
        Failure::new(
            4,
            &node::NOT_FOUND,
            format!("\"{code}\" is not a known error code"),
        )
        .next("`pgcapture explain` lists every code")
    })?;
    match global.output {
        Format::Table | Format::Wide => output::data(&format!(
            "{}: {}\n\n{}\n\nnext: {}\n",
            known.code,
            known.title,
            wrap(known.text),
            known.next
        ))?,
        Format::Json | Format::Ndjson | Format::Yaml | Format::Env => {
            output::value(global, &CodeView::from(known))?;
        }
    }
    Ok(())
}

/// Wraps text to the width of a terminal.
fn wrap(text: &str) -> String {
    const WIDTH: usize = 88;
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let last = lines.last_mut().expect("lines is never empty");
        if !last.is_empty() && last.chars().count() + 1 + word.chars().count() > WIDTH {
            lines.push(word.to_owned());
        } else {
            if !last.is_empty() {
                last.push(' ');
            }
            last.push_str(word);
        }
    }
    lines.join("\n")
}
