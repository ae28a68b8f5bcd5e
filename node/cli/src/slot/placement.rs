//! `pgcapture slot move|rebalance`: changes the placement of slots on nodes.

use clap::Args;
use pgcapture_api::slot::{MoveView, SlotView};
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{MoveSourceRequest, RebalanceRequest};

use crate::{Failure, Global, connect, show::output};

/// Arguments of `slot move`.
#[derive(Args, Debug)]
pub struct MoveArgs {
    /// Name of the slot or of its source.
    slot: String,
    /// Node that should read the slot.
    node: String,
}

/// Arguments of `slot rebalance`.
#[derive(Args, Debug)]
pub struct RebalanceArgs {
    /// Print the planned moves without making them.
    #[arg(long)]
    dry_run: bool,
}

/// Resolves `wanted` to a source, first as a slot name and then as a source name.
fn source_of<'a>(slots: &'a [SlotView], wanted: &str) -> Result<&'a str, Failure> {
    let by_slot = slots.iter().find(|slot| slot.slot == wanted);
    let found = by_slot.or_else(|| slots.iter().find(|slot| slot.source == wanted));
    let found = found.ok_or_else(|| unknown_slot(slots, wanted))?;
    Ok(&found.source)
}

pub(super) fn unknown_slot(slots: &[SlotView], wanted: &str) -> Failure {
    let known: Vec<&str> = slots.iter().map(|slot| slot.slot.as_str()).collect();
    let known = known.join(", ");
    let text = format!("unknown slot \"{wanted}\"; known slots: {known}");
    Failure::new(4, &codes::node::NOT_FOUND, text)
}

pub(super) async fn move_slot(
    global: &Global,
    args: MoveArgs,
    slots: &[SlotView],
) -> Result<(), Failure> {
    let source = source_of(slots, &args.slot)?.to_owned();
    let mut client = connect::cluster(global).await?;
    let request = MoveSourceRequest {
        source: source.clone(),
        node: args.node.clone(),
    };
    let moved = client.move_source(request).await?.into_inner();
    let view = MoveView {
        source,
        from: moved.from,
        to: args.node,
        epoch: Some(moved.epoch),
    };
    if !global.output.is_human_readable() {
        return Ok(output::one(global, &view)?);
    }
    if !global.quiet {
        let MoveView {
            source, from, to, ..
        } = &view;
        let output = match (moved.changed, from.is_empty()) {
            (false, _) => format!("{source} is already assigned to {to}\n"),
            (true, true) => format!("{source} is assigned to {to}, epoch {}\n", moved.epoch),
            (true, false) => format!(
                "{source} is moving from {from} to {to}, epoch {}\n",
                moved.epoch
            ),
        };
        output::stderr(&output);
    }
    Ok(())
}

pub(super) async fn rebalance(global: &Global, args: RebalanceArgs) -> Result<(), Failure> {
    let mut client = connect::cluster(global).await?;
    let dry_run = args.dry_run;
    let response = client
        .rebalance(RebalanceRequest { dry_run })
        .await?
        .into_inner();
    let moves: Vec<MoveView> = response.moves.into_iter().map(MoveView::from).collect();
    if moves.is_empty() && global.output.is_human_readable() {
        output::notice(global, "the slots are already balanced\n");
        return Ok(());
    }
    if dry_run && !global.quiet {
        output::stderr("would move:\n");
    }
    Ok(output::list(global, &moves)?)
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::{Source, SourceDefinition};

    use super::*;

    #[test]
    fn a_slot_name_takes_precedence_over_a_source_of_the_same_name() {
        let slot = |name: &str, slot: &str| {
            SlotView::from(Source {
                definition: Some(SourceDefinition {
                    name: name.to_owned(),
                    slot: slot.to_owned(),
                    ..SourceDefinition::default()
                }),
                ..Source::default()
            })
        };
        let slots = [slot("shop", "shop_pgcapture"), slot("audit", "shop")];
        assert_eq!(source_of(&slots, "shop_pgcapture").unwrap(), "shop");
        assert_eq!(source_of(&slots, "shop").unwrap(), "audit");
        assert_eq!(source_of(&slots, "audit").unwrap(), "audit");
        let failure = source_of(&slots, "other").unwrap_err();
        assert_eq!(failure.exit, 4);
        assert!(failure.text.contains("shop_pgcapture, shop"), "{failure:?}");
    }
}
