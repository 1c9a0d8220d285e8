//! Mutates examples, as corruption or an attacker would.

use krita_runtime::sim::Random;

use crate::message::{self, put_number};

/// The maximum length of a generated input.
const BYTES_MAX: usize = 64 << 10;

/// Boundary values, at which parsers often fail.
const NUMBERS: [u64; 14] = [
    0,
    1,
    127,
    128,
    255,
    256,
    i16::MAX as u64,
    u16::MAX as u64,
    i32::MAX as u64,
    u32::MAX as u64,
    u32::MAX as u64 - 8,
    i64::MAX as u64,
    u64::MAX - 1,
    u64::MAX,
];

/// Returns one of the examples, mutated in up to eight places.
pub fn mutated(examples: &[Vec<u8>], random: &Random) -> Vec<u8> {
    let mut bytes = examples[random.index(examples.len())].clone();
    // A message may have a prefix with its kind or its length.
    let prefix = [0, 0, 1, 2, 6][random.index(5)].min(bytes.len());
    for _ in 0..=random.below(8) {
        match bytes.get(prefix..).and_then(|bytes| message::changed(bytes, examples, random)) {
            Some(message) => bytes.splice(prefix.., message).for_each(drop),
            None => change(&mut bytes, examples, random),
        }
    }
    if prefix == 6 && bytes.len() >= prefix {
        let length = u32::try_from(bytes.len() - prefix).unwrap_or(u32::MAX);
        bytes[2..6].copy_from_slice(&length.to_be_bytes());
    }
    bytes.truncate(BYTES_MAX);
    bytes
}

/// Chooses a random range of `bytes`. Short ranges are more likely than long ones.
fn part(bytes: &[u8], random: &Random) -> std::ops::Range<usize> {
    let start = random.index(bytes.len() + 1);
    let length = random.index((bytes.len() - start + 1).min(1 << random.below(12)));
    start..start + length
}

/// Mutates bytes without parsing them.
pub(crate) fn change(bytes: &mut Vec<u8>, examples: &[Vec<u8>], random: &Random) {
    let at = random.index(bytes.len().max(1));
    match random.below(9) {
        0 if !bytes.is_empty() => bytes[at] ^= 1 << random.below(8),
        1 if !bytes.is_empty() => bytes[at] = random.next() as u8,
        2 => drop(bytes.drain(part(bytes, random))),
        3 => {
            let again = bytes[part(bytes, random)].to_vec();
            drop(bytes.splice(at..at, again));
        }
        4 => {
            let other = &examples[random.index(examples.len())];
            let other = other[part(other, random)].to_vec();
            drop(bytes.splice(at.min(bytes.len())..at.min(bytes.len()), other));
        }
        5 => bytes.truncate(at),
        6 => varint(bytes, at.min(bytes.len()), NUMBERS[random.index(NUMBERS.len())]),
        _ => {
            let number = NUMBERS[random.index(NUMBERS.len())];
            let number = if random.chance(0.7) { number.to_le_bytes() } else { number.to_be_bytes() };
            let length = [1, 2, 4, 8][random.index(4)].min(bytes.len() - at.min(bytes.len()));
            bytes[at..at + length].copy_from_slice(&number[..length]);
        }
    }
}

/// Replaces a byte with a protobuf varint.
fn varint(bytes: &mut Vec<u8>, at: usize, number: u64) {
    let mut encoded = Vec::new();
    put_number(&mut encoded, number);
    drop(bytes.splice(at..(at + 1).min(bytes.len()), encoded));
}

/// Returns a boundary value, a small number or a random one.
pub(crate) fn any_number(random: &Random) -> u64 {
    match random.below(4) {
        0 => random.next() >> random.below(64),
        1 => random.below(10),
        _ => NUMBERS[random.index(NUMBERS.len())],
    }
}
