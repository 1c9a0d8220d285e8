//! Finds keys and values in an encoded command without decoding it, for callers that inspect many commands.

use krita_engine::KeyRegion;
use krita_proto::routing::{ENTRY_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX, value_checksum};

use super::{
    ADDITION_BYTES, CHECKSUM_BYTES, CONDITION_IF_NOT_VERSION, CONDITION_IF_UNCHANGED, CONDITION_IF_VERSION,
    CONDITION_NONE, DIGEST_BYTES, EXPIRY_BYTES, FORMAT_CLAIMING, FORMAT_CLOCKED, FORMAT_HAS_DIGEST,
    FORMAT_RECEIPT, FORMAT_SCOPED, FORMAT_VERSION, HEADER_BYTES, KIND_STEP, KIND_WRITE, OPERATION_ADD,
    OPERATION_ADD_EXPIRING, OPERATION_CHECK, OPERATION_DELETE, OPERATION_HEADER_BYTES, OPERATION_PUT,
    OPERATION_PUT_EXPIRING, OPERATION_RENEW, OPERATION_TOUCH, VALUE_LENGTH_BYTES, step,
};

/// The locations of the keys and values of the puts in an encoded command. For a malformed payload, returns the
/// locations before the first malformed operation. Every region is within the payload.
pub fn regions_of(payload: &[u8]) -> Vec<KeyRegion> {
    operations_of(payload).filter_map(|(_, region)| region).collect()
}

/// The log time of an encoded command; 0 if it is truncated.
pub fn log_time_of(payload: &[u8]) -> u64 {
    payload.get(2..).and_then(<[u8]>::first_chunk).map_or(0, |time| u64::from_le_bytes(*time))
}

/// Whether the payload has operations on keys, and is not a compressed import.
pub fn has_operations(payload: &[u8]) -> bool {
    operations_of(payload).next().is_some()
}

/// Whether applying the payload may store a value; see [`super::Action::stores_value`].
pub fn stores_values(payload: &[u8]) -> bool {
    super::is_compressed(payload)
        || operations_of(payload).any(|(kind, _)| {
            matches!(kind, OPERATION_PUT | OPERATION_PUT_EXPIRING | OPERATION_ADD | OPERATION_ADD_EXPIRING)
        })
}

/// The kind of each operation and, for a put, the region of its key and value. Stops at the first malformed operation.
fn operations_of(payload: &[u8]) -> impl Iterator<Item = (u8, Option<KeyRegion>)> {
    let is_command = payload.len() <= ENTRY_BYTES_MAX && (is_write(payload) || is_step(payload));
    let count = payload.get(HEADER_BYTES - 2..HEADER_BYTES).and_then(|bytes| bytes.try_into().ok());
    let mut position = HEADER_BYTES;
    (0..count.filter(|_| is_command).map_or(0, u16::from_le_bytes)).map_while(move |_| {
        let (region, end) = region_at(payload, position)?;
        Some((payload[std::mem::replace(&mut position, end)], region))
    })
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
    let is_one = payload.get(HEADER_BYTES - 2..HEADER_BYTES) == Some(&1_u16.to_le_bytes());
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
    matches!(payload, [FORMAT_VERSION..=FORMAT_HAS_DIGEST | FORMAT_CLOCKED..=FORMAT_CLAIMING, KIND_WRITE, ..])
}

fn is_step(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT_VERSION..=FORMAT_RECEIPT, KIND_STEP, ..])
}

/// Parses the operation at `position`. Returns the region of its key and value if it is a put, and the offset of its
/// end. `None` if it is malformed.
fn region_at(payload: &[u8], position: usize) -> Option<(Option<KeyRegion>, usize)> {
    let header = payload.get(position..position + OPERATION_HEADER_BYTES)?;
    let key = position + OPERATION_HEADER_BYTES;
    let key_length = usize::from(u16::from_le_bytes([header[10], header[11]]));
    let after_key = key + key_length;
    payload.get(key..after_key)?;
    let has_expiry = (OPERATION_PUT_EXPIRING..=OPERATION_ADD_EXPIRING).contains(&header[0]);
    let (region, end) = match header[0] {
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
