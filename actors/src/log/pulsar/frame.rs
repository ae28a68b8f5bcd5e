//! Encodes and decodes frames of Pulsar's binary protocol. A frame holds a command and, for
//! messages, their metadata and payload.
//!
//! This module does no I/O. The format is defined by `PulsarApi.proto` and by the "Binary protocol"
//! page of Pulsar's documentation.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pulsar::proto::{BaseCommand, CommandSend, MessageMetadata, base_command::Type};
use pulsar_prost::Message as _;

use super::error::PulsarError;

/// The magic number that precedes a message's checksum, in both directions.
const MAGIC_CHECKSUM: u16 = 0x0e01;

/// Size of the length prefix of each part.
const LENGTH_BYTES: usize = 4;

/// Maximum frame size. No broker sends more: its message size limit is 5 MiB unless it has been
/// raised.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// A decoded frame.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) command: BaseCommand,
    /// The raw command, including fields that `BaseCommand` does not define.
    pub(super) encoded_command: Bytes,
    /// The entry that accompanies a `Message` command.
    pub(super) message: Option<RawMessage>,
}

/// A topic entry as stored: one message, or a batch of messages.
#[derive(Debug)]
pub(super) struct RawMessage {
    pub(super) metadata: MessageMetadata,
    pub(super) payload: Bytes,
}

/// Appends a command.
pub(super) fn put_command(command: &BaseCommand, output: &mut BytesMut) {
    let length = command.encoded_len();
    output.reserve(length + 2 * LENGTH_BYTES);
    output.put_u32(as_u32(length + LENGTH_BYTES));
    output.put_u32(as_u32(length));
    command.encode_raw(output);
}

/// Appends a command that is already encoded.
pub(super) fn put_encoded_command(command: &[u8], output: &mut BytesMut) {
    output.put_u32(as_u32(command.len() + LENGTH_BYTES));
    output.put_u32(as_u32(command.len()));
    output.put_slice(command);
}

/// Appends a producer's `Send` command with its message.
pub(super) fn put_message(
    send: CommandSend,
    metadata: &MessageMetadata,
    payload: &[u8],
    output: &mut BytesMut,
) {
    let command = BaseCommand {
        r#type: Type::Send.into(),
        send: Some(send),
        ..BaseCommand::default()
    };
    let (command_bytes, metadata) = (command.encoded_len(), metadata.encode_to_vec());
    let metadata_length = as_u32(metadata.len()).to_be_bytes();
    let parts = [&metadata_length, metadata.as_slice(), payload];
    let checked: usize = parts.iter().map(|part| part.len()).sum();
    // The magic number (2 bytes) and the checksum (4 bytes) come between the command and the
    // checksummed data.
    let total = LENGTH_BYTES + command_bytes + 2 + 4 + checked;
    output.reserve(LENGTH_BYTES + total);
    output.put_u32(as_u32(total));
    output.put_u32(as_u32(command_bytes));
    command.encode_raw(output);
    output.put_u16(MAGIC_CHECKSUM);
    let append = |checksum, part: &&[u8]| crc32c::crc32c_append(checksum, part);
    output.put_u32(parts.iter().fold(0, append));
    for part in parts {
        output.put_slice(part);
    }
}

/// Takes the next complete frame from `input`. Returns `None` if the frame is incomplete.
///
/// # Errors
///
/// [`PulsarError::Protocol`] if the bytes are corrupt or do not come from a Pulsar broker.
pub(super) fn take_frame(input: &mut BytesMut) -> Result<Option<Frame>, PulsarError> {
    let Some(length) = input.first_chunk::<LENGTH_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(protocol_error("the server is not a Pulsar broker"));
    }
    if input.len() < LENGTH_BYTES + length {
        input.reserve(LENGTH_BYTES + length - input.len());
        return Ok(None);
    }
    input.advance(LENGTH_BYTES);
    let mut frame = input.split_to(length).freeze();
    let encoded_command = take_part(&mut frame)?;
    let command = BaseCommand::decode(&*encoded_command);
    let command = command.map_err(|_| protocol_error("a command is malformed"))?;
    let message = if command.message.is_some() {
        Some(take_message(frame)?)
    } else {
        None
    };
    Ok(Some(Frame {
        command,
        encoded_command,
        message,
    }))
}

fn take_message(mut rest: Bytes) -> Result<RawMessage, PulsarError> {
    if rest.first_chunk::<2>() == Some(&MAGIC_CHECKSUM.to_be_bytes()) {
        rest.advance(2);
        let checksum = rest
            .try_get_u32()
            .map_err(|_| protocol_error("a message is truncated"))?;
        if crc32c::crc32c(&rest) != checksum {
            return Err(protocol_error("a message does not match its checksum"));
        }
    }
    let metadata = take_part(&mut rest)?;
    let metadata = MessageMetadata::decode(metadata)
        .map_err(|_| protocol_error("a message's metadata is malformed"))?;
    Ok(RawMessage {
        metadata,
        payload: rest,
    })
}

/// Takes a length-prefixed part.
pub(super) fn take_part(rest: &mut Bytes) -> Result<Bytes, PulsarError> {
    let length = rest
        .try_get_u32()
        .map_err(|_| protocol_error("a frame is truncated"))? as usize;
    if length > rest.len() {
        return Err(protocol_error("a frame is truncated"));
    }
    Ok(rest.split_to(length))
}

fn protocol_error(what: &'static str) -> PulsarError {
    PulsarError::Protocol { what }
}

/// Cannot fail, because the broker's message size limit keeps lengths far below 4 GiB.
fn as_u32(length: usize) -> u32 {
    u32::try_from(length).expect("a frame is shorter than 4 GiB")
}

#[cfg(test)]
mod tests {
    use pulsar::proto::{CommandMessage, CommandPing};

    use super::*;

    fn ping() -> BaseCommand {
        BaseCommand {
            r#type: Type::Ping.into(),
            ping: Some(CommandPing {}),
            ..BaseCommand::default()
        }
    }

    /// Builds a message as a broker delivers it: the producer's bytes under a `Message` command.
    fn delivered(payload: &[u8]) -> BytesMut {
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            ..MessageMetadata::default()
        };
        let mut sent = BytesMut::new();
        put_message(CommandSend::default(), &metadata, payload, &mut sent);
        let mut sent = sent.freeze();
        sent.advance(LENGTH_BYTES);
        take_part(&mut sent).unwrap();
        let command = BaseCommand {
            r#type: Type::Message.into(),
            message: Some(CommandMessage::default()),
            ..BaseCommand::default()
        };
        let mut frame = BytesMut::new();
        put_command(&command, &mut frame);
        frame.extend_from_slice(&sent);
        let total = as_u32(frame.len() - LENGTH_BYTES);
        frame[..LENGTH_BYTES].copy_from_slice(&total.to_be_bytes());
        frame
    }

    #[test]
    fn frames_are_parsed_for_any_chunk_boundaries() {
        let mut all = BytesMut::new();
        put_command(&ping(), &mut all);
        all.extend_from_slice(&delivered(b"hello"));
        put_command(&ping(), &mut all);
        for cut in 0..all.len() {
            let (mut input, mut found) = (BytesMut::from(&all[..cut]), Vec::new());
            for more in [&all[cut..], &[]] {
                while let Some(frame) = take_frame(&mut input).unwrap() {
                    found.push(frame.message.map(|message| message.payload));
                }
                input.extend_from_slice(more);
            }
            assert_eq!(found, [None, Some(Bytes::from_static(b"hello")), None]);
        }
    }

    #[test]
    fn a_damaged_message_is_never_returned() {
        let whole = delivered(b"hello");
        for at in 0..5 {
            let mut damaged = whole.clone();
            let at = damaged.len() - 1 - at;
            damaged[at] ^= 1;
            assert!(take_frame(&mut damaged).is_err());
        }
        let mut http = BytesMut::from(&b"HTTP/1.1 400 Bad Request\r\n"[..]);
        let error = take_frame(&mut http).unwrap_err().to_string();
        assert!(error.contains("not a Pulsar broker"), "{error}");
    }
}
