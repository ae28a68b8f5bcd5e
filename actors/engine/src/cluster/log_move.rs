//! The moment at which the log of a source has another place: its owner has copied it there.

use super::{
    protocol::PROTOCOL_SIXTH,
    refusal::Refusal,
    state::{Answer, LetGo, State},
};
use crate::{checkpoint::Epoch, confirm::Origin, log_place::LogPlace};

/// The word of the gap that a consumer gets when the only disk is lost that had its changes from a topic.
const LOG_MOVED: &str = "log_moved";

impl State {
    /// Refuses a place that the log of a source cannot move to.
    ///
    /// # Errors
    ///
    /// [`Refusal::Protocol`] while there are nodes that know no moves, and [`Refusal::LogTaken`].
    pub fn check_move(&self, name: &str, to: &LogPlace) -> Result<(), Refusal> {
        self.check_agreed(PROTOCOL_SIXTH)?;
        self.check_log(name, to)
    }

    pub(super) fn move_log(
        &mut self,
        name: &str,
        epoch: Epoch,
        to: LogPlace,
        end: Origin,
    ) -> Result<Answer, Refusal> {
        self.source_at(name, epoch)?;
        self.check_move(name, &to)?;
        if to == LogPlace::Embedded {
            self.added_fifth.logs.remove(name);
            self.keep_on_owner(name, epoch, end)?;
        } else {
            self.added_fifth.logs.insert(name.to_owned(), to);
            // The topic is the truth from now on, not the slot.
            self.attested.remove(name);
        }
        // Readers on other nodes look for the log again under a new epoch.
        let next = Epoch(epoch.0 + 1);
        self.source_mut(name)?.epoch = next;
        self.epochs.insert(name.to_owned(), next);
        Ok(Answer::Done)
    }

    /// The slot has not waited for consumers while the log was a topic. What they lack lies on the owner's disk alone,
    /// where the next owner must look for it instead of taking it for lost.
    fn keep_on_owner(&mut self, name: &str, epoch: Epoch, end: Origin) -> Result<(), Refusal> {
        let owner = self.owner(name).and_then(|owner| self.nodes.get(owner));
        let Some(owner) = owner.map(|owner| owner.id).filter(|_| self.nodes.len() > 1) else {
            return Ok(());
        };
        if let Some(holes) = self.added_fourth.holes.get_mut(name) {
            holes.retain(|hole| hole.node != owner);
        }
        self.attested.insert(name.to_owned(), end);
        let let_go = LetGo {
            to: end.resume_lsn,
            reason: LOG_MOVED.to_owned(),
        };
        self.let_slot_go(name, epoch, let_go).map(drop)
    }

    /// Tells whether files that were written under `epoch` last are of no use, as the log is in a topic. Those of the
    /// newest epoch may be a copy that is about to be agreed on.
    #[must_use]
    pub fn is_left_log(&self, name: &str, epoch: Epoch) -> bool {
        let is_older = self.sources.get(name).is_some_and(|it| epoch < it.epoch);
        is_older && self.log_place(name).topic().is_some()
    }
}
