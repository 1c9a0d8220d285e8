//! Mutates examples, as corruption or an attacker would.

use std::sync::LazyLock;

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

/// The words that libFuzzer uses too.
static WORDS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let lines = include_str!("../dictionary.txt").lines().filter(|line| line.starts_with('"'));
    lines.map(|line| krita_json::deserialize(line.as_bytes()).expect("a word is a string")).collect()
});

/// Like [`mutated`], for inputs that contain JSON. Most of them stay valid, because whole tokens are replaced.
pub fn mutated_with_dictionary(examples: &[Vec<u8>], random: &Random) -> Vec<u8> {
    if random.chance(0.3) {
        return mutated(examples, random);
    }
    let mut bytes = examples[random.index(examples.len())].clone();
    for _ in 0..=random.below(6) {
        replace_token(&mut bytes, random);
    }
    bytes.truncate(BYTES_MAX);
    bytes
}

/// Replaces a string or a number with a word. Sometimes the word is deeply nested, repeated in an array, or long.
fn replace_token(bytes: &mut Vec<u8>, random: &Random) {
    let tokens = tokens(bytes);
    let Some(token) = tokens.get(random.index(tokens.len().max(1))).cloned() else { return };
    let is_name = bytes.get(token.end) == Some(&b':');
    let words: Vec<_> = WORDS.iter().filter(|word| !is_name || word.starts_with('"')).collect();
    let (word, count) = (words[random.index(words.len())], [2, 17, 130, 320, 1_100][random.index(5)]);
    let text = match random.below(16) {
        0 if !is_name => format!("{}{word}{}", "[".repeat(count), "]".repeat(count)),
        1 if !is_name => format!("{}{word}{}", r#"{"a":"#.repeat(count), "}".repeat(count)),
        2 if !is_name => format!("{:?}", Vec::from_iter(0..count)),
        3 if word.starts_with('"') => format!("\"{}\"", word[1..word.len() - 1].repeat(count)),
        3 => "9".repeat(count),
        _ => word.clone(),
    };
    drop(bytes.splice(token, text.into_bytes()));
}

/// Finds the strings and the numbers in a text.
fn tokens(bytes: &[u8]) -> Vec<std::ops::Range<usize>> {
    let (mut tokens, mut at) = (Vec::new(), 0);
    while let Some((first, rest)) = bytes.get(at..).and_then(<[u8]>::split_first) {
        let mut is_escaped = false;
        let ends_string = |byte: &u8| {
            let ends = *byte == b'"' && !is_escaped;
            is_escaped = *byte == b'\\' && !is_escaped;
            ends
        };
        let length = match first {
            b'"' => rest.iter().position(ends_string).map(|end| end + 2),
            b'-' | b'0'..=b'9' => {
                Some(1 + rest.iter().take_while(|it| b"0123456789.e+-".contains(it)).count())
            }
            _ => None,
        };
        tokens.extend(length.map(|length| at..at + length));
        at += length.unwrap_or(1);
    }
    tokens
}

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
