//! Finds keys and values in an encoded command without decoding it, for callers that inspect many commands.

use krita_engine::KeyRegion;
use krita_proto::routing::{ENTRY_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX, value_checksum};

use super::{
    ADDITION_BYTES, CHECKSUM_BYTES, CONDITION_IF_NOT_VERSION, CONDITION_IF_UNCHANGED, CONDITION_IF_VERSION,
    CONDITION_NONE, DIGEST_BYTES, EXPIRY_BYTES, FORMAT_BINDING, FORMAT_CLOCKED, FORMAT_FINGERPRINT,
    FORMAT_HAS_DIGEST, FORMAT_SCOPED, FORMAT_VERSION, HEADER_BYTES, KIND_STEP, KIND_WRITE, OPERATION_ADD,
    OPERATION_ADD_EXPIRING, OPERATION_CHECK, OPERATION_DELETE, OPERATION_HEADER_BYTES, OPERATION_PUT,
    OPERATION_PUT_EXPIRING, OPERATION_RENEW, OPERATION_TOUCH, PROTECTS_LEASES, VALUE_LENGTH_BYTES,
    commands_in, step,
};

/// The locations of the keys and values of the puts in an encoded command. For a malformed payload, returns the
/// locations before the first malformed operation. Every region is within the payload. A shared entry has
/// none.
pub fn regions_of(payload: &[u8]) -> Vec<KeyRegion> {
    operations_of(payload).filter_map(|(_, _, region)| region).collect()
}

/// The log time of an encoded command; 0 if it is truncated.
pub fn log_time_of(payload: &[u8]) -> u64 {
    payload.get(2..).and_then(<[u8]>::first_chunk).map_or(0, |time| u64::from_le_bytes(*time))
}

/// Whether the payload has operations on keys, and is not a compressed import.
pub fn has_operations(payload: &[u8]) -> bool {
    commands_in(payload).any(|command| operations_of(command).next().is_some())
}

/// Whether applying the payload may store a value; see [`super::Action::stores_value`].
pub fn stores_values(payload: &[u8]) -> bool {
    super::is_compressed(payload)
        || commands_in(payload).flat_map(operations_of).any(|(kind, _, _)| {
            matches!(kind, OPERATION_PUT | OPERATION_PUT_EXPIRING | OPERATION_ADD | OPERATION_ADD_EXPIRING)
        })
}

/// Whether the payload has operations, and none of them writes a wanted key. False if an operation is malformed.
pub fn writes_only_other_keys(payload: &[u8], is_wanted: &dyn Fn(&[u8]) -> bool) -> bool {
    let count = operation_count(payload);
    let others =
        operations_of(payload).take_while(|&(kind, key, _)| kind == OPERATION_CHECK || !is_wanted(key));
    count > 0 && others.count() == usize::from(count)
}

/// The number of operations in the header; 0 if the payload is not an uncompressed command.
fn operation_count(payload: &[u8]) -> u16 {
    let is_command = payload.len() <= ENTRY_BYTES_MAX && (is_write(payload) || is_step(payload));
    let count = payload.get(HEADER_BYTES - 2..HEADER_BYTES).and_then(|bytes| bytes.try_into().ok());
    count.filter(|_| is_command).map_or(0, u16::from_le_bytes) & !PROTECTS_LEASES
}

/// The kind and key of each operation and, for a put, its region. Stops at the first malformed operation.
fn operations_of(payload: &[u8]) -> impl Iterator<Item = (u8, &[u8], Option<KeyRegion>)> {
    let mut position = HEADER_BYTES;
    (0..operation_count(payload)).map_while(move |_| {
        let (region, end) = region_at(payload, position)?;
        let start = std::mem::replace(&mut position, end);
        Some((payload[start], key_at(payload, start)?, region))
    })
}

/// The key of the operation at `position`; `None` if it is truncated.
#[inline]
fn key_at(payload: &[u8], position: usize) -> Option<&[u8]> {
    let (header, rest) = payload.get(position..)?.split_first_chunk::<OPERATION_HEADER_BYTES>()?;
    rest.get(..usize::from(u16::from_le_bytes([header[10], header[11]])))
}

/// Whether a payload is a valid command with one plain put, whose value matches its checksum. This is a fast path: if
/// it returns false, the payload may still be another valid command.
pub fn is_sound_put(payload: &[u8]) -> bool {
    is_write(payload) && payload[0] < FORMAT_SCOPED && after_sound_put(payload).is_some_and(<[u8]>::is_empty)
}

/// Like [`is_sound_put`], for the prepare, the decision or the commit of a transaction with one put on this shard.
pub fn is_sound_step(payload: &[u8]) -> bool {
    let [format @ (FORMAT_CLOCKED | FORMAT_SCOPED), KIND_STEP, ..] = payload else { return false };
    let scope =
        after_sound_put(payload).and_then(step::skip_common).and_then(|rest| rest.get(DIGEST_BYTES..));
    match (*format, scope.map(<[u8]>::as_chunks::<8>)) {
        (FORMAT_CLOCKED, Some(([], []))) => true,
        (FORMAT_SCOPED, Some(([first, last], []))) => u64::from_le_bytes(*first) <= u64::from_le_bytes(*last),
        _ => false,
    }
}

/// The bytes after a command's operations, if those are one valid plain put whose value matches its checksum.
#[inline]
fn after_sound_put(payload: &[u8]) -> Option<&[u8]> {
    let is_one = operation_count(payload) == 1;
    let (Some(region), end) = is_one.then(|| region_at(payload, HEADER_BYTES))?? else { return None };
    let condition = &payload[HEADER_BYTES + 1..HEADER_BYTES + 10];
    let is_known = condition == [CONDITION_NONE; 9]
        || matches!(condition[0], CONDITION_IF_VERSION | CONDITION_IF_NOT_VERSION | CONDITION_IF_UNCHANGED);
    let (key, value) = (region.key_offset as usize, region.offset as usize);
    let key = &payload[key..key + region.key_length as usize];
    let (checksum, value) = payload[value..end].split_at(CHECKSUM_BYTES);
    let is_within_limits = (1..=KEY_BYTES_MAX).contains(&key.len())
        && value.len() <= VALUE_BYTES_MAX
        && payload.len() <= ENTRY_BYTES_MAX;
    let is_sound = is_known
        && payload[HEADER_BYTES] == OPERATION_PUT
        && is_within_limits
        && value_checksum(key, value).to_le_bytes() == checksum;
    if is_sound { payload.get(end..) } else { None }
}

/// Whether the payload starts like a write in a known format.
pub(super) fn is_write(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT_VERSION..=FORMAT_HAS_DIGEST | FORMAT_CLOCKED..=FORMAT_BINDING, KIND_WRITE, ..])
}

fn is_step(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT_VERSION..=FORMAT_FINGERPRINT, KIND_STEP, ..])
}

/// Parses the operation at `position`. Returns the region of its key and value if it is a put, and the offset of its
/// end. `None` if it is malformed.
fn region_at(payload: &[u8], position: usize) -> Option<(Option<KeyRegion>, usize)> {
    let kind = *payload.get(position)?;
    let key = position + OPERATION_HEADER_BYTES;
    let key_length = key_at(payload, position)?.len();
    let after_key = key + key_length;
    let has_expiry = (OPERATION_PUT_EXPIRING..=OPERATION_ADD_EXPIRING).contains(&kind);
    let (region, end) = match kind {
        OPERATION_DELETE | OPERATION_CHECK | OPERATION_TOUCH | OPERATION_RENEW => (None, after_key),
        OPERATION_ADD | OPERATION_ADD_EXPIRING => (None, after_key + ADDITION_BYTES),
        OPERATION_PUT | OPERATION_PUT_EXPIRING => {
            let length = payload.get(after_key..after_key + VALUE_LENGTH_BYTES)?.try_into().ok()?;
            let offset = after_key + VALUE_LENGTH_BYTES;
            let end = offset + CHECKSUM_BYTES + u32::from_le_bytes(length) as usize;
            payload.get(offset..end)?;
            // The casts are safe: all offsets are within the payload, whose length is bounded.
            let region = KeyRegion {
                key_offset: key as u32,
                key_length: key_length as u32,
                offset: offset as u32,
                length: (end - offset) as u32,
            };
            (Some(region), end)
        }
        _ => return None,
    };
    let end = end + if has_expiry { EXPIRY_BYTES } else { 0 };
    (end <= payload.len()).then_some((region, end))
}
