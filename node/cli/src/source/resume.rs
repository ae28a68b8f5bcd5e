//! `pgcapture source resume`.

use clap::Args;
use pgcapture_api::{consumer::ConsumerView, source::SourceView};
use pgcapture_engine::excerpt::{excerpt, shell_word};
use pgcapture_proto::admin::v1::{ListConsumersRequest, ResumeSourceRequest};

use crate::{Failure, Global, connect, show::output};

const LISTED_CONSUMERS_MAX: usize = 50;

/// Arguments of `source resume`.
#[derive(Args, Debug)]
pub struct ResumeArgs {
    /// Name of the source.
    name: String,
    /// Accept the gap that halted the source and continue after it.
    ///
    /// This recreates the slot if it is unusable. After PGC-S39, it skips the one transaction. The lost changes are not
    /// recovered, and every logical replica of the source halts. The gap is reported to the consumers that set the option
    /// Gaps. The command lists the others. In a cluster, changes from before the gap that consumers have not yet read then
    /// exist only on the source's node. If that node is lost, they are also reported as a gap.
    #[arg(long)]
    accept_gap: bool,
}

pub(super) async fn run(global: &Global, args: ResumeArgs) -> Result<(), Failure> {
    let request = ResumeSourceRequest {
        name: args.name,
        accept_gap: args.accept_gap,
    };
    let mut client = connect::admin(global).await?;
    let source = SourceView::from(client.resume_source(request).await?.into_inner());
    output::one(global, &source)?;
    if !args.accept_gap {
        return Ok(());
    }
    let request = ListConsumersRequest {
        stream: source.stream.clone(),
        ..ListConsumersRequest::default()
    };
    // The gap is accepted by now, so a failure to list the consumers must not fail the command.
    let warning = match client.list_consumers(request).await {
        Ok(list) => {
            let consumers = list.into_inner().consumers.into_iter();
            unnotified(&source.stream, consumers.map(ConsumerView::from))
        }
        Err(status) => format!(
            "! cannot list the consumers that will not be notified of the gap: {}\n  \
             next: pgcapture consumer ls -o json\n",
            status.message()
        ),
    };
    output::stderr(&warning);
    Ok(())
}

/// Names the consumers that may continue after a gap without noticing it. Empty if there are none.
fn unnotified(stream: &str, consumers: impl Iterator<Item = ConsumerView>) -> String {
    let consumers: Vec<_> = consumers
        .filter(|it| !it.is_internal() && it.receives_gaps != Some(true))
        .collect();
    let Some(first) = consumers.first() else {
        return String::new();
    };
    let mut text =
        "! these consumers will miss the lost changes without being notified:\n".to_owned();
    for consumer in consumers.iter().take(LISTED_CONSUMERS_MAX) {
        let reason = match consumer.receives_gaps {
            Some(_) => "it does not set the option Gaps",
            None => "unless it sets the option Gaps; no running node has seen it",
        };
        text.push_str(&format!("    {} ({reason})\n", excerpt(&consumer.uri)));
    }
    if let Some(more @ 1..) = consumers.len().checked_sub(LISTED_CONSUMERS_MAX) {
        text.push_str(&format!("    and {more} more\n"));
    }
    let (stream, name) = (shell_word(stream), shell_word(&first.name));
    text.push_str(&format!(
        "  next: reload the tables of each, for example: \
         pgcapture dump start {stream} --consumer={name} --table '*.*' --detach\n"
    ));
    text
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::Consumer;

    use super::*;

    fn consumer(name: &str, receives_gaps: Option<bool>) -> ConsumerView {
        ConsumerView::from(Consumer {
            uri: format!("shop/{name}"),
            name: name.to_owned(),
            receives_gaps,
            ..Consumer::default()
        })
    }

    #[test]
    fn sinks_replicas_and_consumers_with_the_option_are_not_listed() {
        let notified = [
            consumer("new", Some(true)),
            ConsumerView {
                serves: Some("sink olap".to_owned()),
                ..consumer("sink.olap", None)
            },
            consumer("replica:copy", None),
        ];
        assert_eq!(unnotified("shop", notified.into_iter()), "");
        let named_like_a_sink = consumer("sink.mine", None);
        assert!(unnotified("shop", [named_like_a_sink].into_iter()).contains("shop/sink.mine"));
    }

    #[test]
    fn a_long_list_is_shortened() {
        let consumers = (0..52).map(|number| consumer(&format!("c {number}"), None));
        let text = unnotified("shop", consumers);
        assert!(text.contains("shop/c 49 (unless") && !text.contains("c 50"));
        assert!(text.contains("and 2 more") && text.contains("--consumer='c 0'"));
    }
}
