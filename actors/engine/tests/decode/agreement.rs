//! Property tests: the one-pass encoder agrees with prost, and interrupting the stream at any point
//! does not change the resulting change log.

use pgcapture_engine::{
    checkpoint::Checkpoint,
    decode::decoder::{Decoder, DecoderOptions},
    log::batch::Batch,
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::Message;
use proptest::{prelude::*, sample::Index};
use prost::Message as _;

use crate::model::history;

const OPTIONS: DecoderOptions = DecoderOptions {
    row_bytes_max: 1 << 20,
};

/// Decodes everything, taking a batch after every `batch_every` messages.
fn decode(decoder: &mut Decoder, messages: &[Vec<u8>], batch_every: usize) -> Vec<Batch> {
    let mut batches = Vec::new();
    for (index, message) in messages.iter().enumerate() {
        decoder.decode(message).unwrap();
        if index % batch_every == 0 || decoder.is_full() {
            batches.extend(decoder.take());
        }
    }
    batches.extend(decoder.take());
    batches
}

/// Returns the checkpoints and payloads in order.
fn entries(batches: &[Batch]) -> Vec<(Checkpoint, Vec<u8>)> {
    let entry =
        |entry: pgcapture_engine::log::batch::Entry<'_>| (entry.checkpoint, entry.payload.to_vec());
    batches
        .iter()
        .flat_map(Batch::iter)
        .map(|each| entry(each.unwrap()))
        .collect()
}

proptest! {
    #[test]
    fn prost_decodes_the_log_bytes_and_its_encoding_is_no_shorter(history in history(), batch_every in 1_usize..20) {
        let views = history.play();
        let mut decoder = Decoder::new(OPTIONS, None, Lsn::ZERO);
        let decoded = entries(&decode(&mut decoder, &views.messages, batch_every));
        prop_assert_eq!(decoded.len(), views.entries.len());
        for ((checkpoint, payload), (expected_checkpoint, expected)) in decoded.iter().zip(&views.entries) {
            prop_assert_eq!(checkpoint, expected_checkpoint);
            prop_assert_eq!(&Message::decode(&payload[..]).unwrap(), expected);
            prop_assert_eq!(payload.len(), expected.encoded_len());
        }
    }

    #[test]
    fn resuming_after_any_checkpoint_decodes_exactly_the_remaining_entries(history in history(), cut in any::<Index>(), batch_every in 1_usize..20) {
        let views = history.play();
        let mut decoder = Decoder::new(OPTIONS, None, Lsn::ZERO);
        let all = entries(&decode(&mut decoder, &views.messages, 5));
        prop_assume!(!all.is_empty());
        let cut = cut.index(all.len());
        let mut decoder = Decoder::new(OPTIONS, Some(all[cut].0), Lsn::ZERO);
        let rest = entries(&decode(&mut decoder, &views.messages, batch_every));
        prop_assert_eq!(&rest[..], &all[cut + 1..]);
        prop_assert_eq!(decoder.counters().dropped_count, cut as u64 + 1);
    }

    #[test]
    fn a_connection_cut_anywhere_loses_and_repeats_nothing(history in history(), cut in any::<Index>(), batch_every in 1_usize..20) {
        let views = history.play();
        let whole = entries(&decode(&mut Decoder::new(OPTIONS, None, Lsn::ZERO), &views.messages, 5));
        let mut decoder = Decoder::new(OPTIONS, None, Lsn::ZERO);
        let cut = cut.index(views.messages.len());
        let mut batches = decode(&mut decoder, &views.messages[..cut], batch_every);
        decoder.restart_stream();
        batches.extend(decode(&mut decoder, &views.messages, batch_every));
        prop_assert_eq!(entries(&batches), whole);
        let resumes: Vec<_> = batches.iter().map(|batch| batch.resume_lsn).collect();
        prop_assert!(resumes.is_sorted(), "{:?}", resumes);
    }

    #[test]
    fn corrupt_messages_yield_an_error_or_complete_entries(
        history in history(),
        index in any::<Index>(),
        byte in any::<Index>(),
        replacement in any::<u8>(),
    ) {
        let mut messages = history.play().messages;
        let index = index.index(messages.len());
        let byte = byte.index(messages[index].len());
        messages[index][byte] = replacement;
        let mut decoder = Decoder::new(OPTIONS, None, Lsn::ZERO);
        let _first_error = messages.iter().try_for_each(|message| decoder.decode(message));
        for entry in decoder.take().iter().flat_map(Batch::iter) {
            prop_assert!(Message::decode(entry.unwrap().payload).is_ok());
        }
    }
}
