//! Mutates single fields of protobuf messages, including nested ones, and keeps all lengths valid. Changing a random
//! byte would make most of a message unparsable.

use krita_runtime::sim::Random;

use crate::mutation::{any_number, change};

/// The deepest nesting that is mutated.
const DEPTH_MAX: u32 = 6;

/// A field's number and value.
type Field = (u64, Value);

#[derive(Clone)]
enum Value {
    Number(u64),
    /// Four or eight bytes.
    Fixed(Vec<u8>),
    Bytes(Vec<u8>),
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

pub(crate) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take(bytes: &mut &[u8], length: u64) -> Option<Vec<u8>> {
    let (value, rest) = bytes.split_at_checked(usize::try_from(length).ok()?)?;
    *bytes = rest;
    Some(value.to_vec())
}

/// Parses the fields, if the bytes are a valid message.
fn read(mut bytes: &[u8]) -> Option<Vec<Field>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let key = take_number(&mut bytes)?;
        let value = match key & 7 {
            0 => Value::Number(take_number(&mut bytes)?),
            1 => Value::Fixed(take(&mut bytes, 8)?),
            5 => Value::Fixed(take(&mut bytes, 4)?),
            2 => {
                let length = take_number(&mut bytes)?;
                Value::Bytes(take(&mut bytes, length)?)
            }
            _ => return None,
        };
        fields.push((key >> 3, value));
    }
    let is_known = |(number, _): &Field| (1..1 << 29).contains(number);
    (!fields.is_empty() && fields.iter().all(is_known)).then_some(fields)
}

fn write(fields: &[Field]) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, value) in fields {
        match value {
            Value::Number(value) => {
                put_number(&mut out, number << 3);
                put_number(&mut out, *value);
            }
            Value::Fixed(bytes) => {
                put_number(&mut out, number << 3 | if bytes.len() == 8 { 1 } else { 5 });
                out.extend_from_slice(bytes);
            }
            Value::Bytes(bytes) => {
                put_number(&mut out, number << 3 | 2);
                put_number(&mut out, bytes.len() as u64);
                out.extend_from_slice(bytes);
            }
        }
    }
    out
}

/// Returns the message with one field mutated, or `None` if the bytes are not a message.
pub(crate) fn changed(message: &[u8], examples: &[Vec<u8>], random: &Random) -> Option<Vec<u8>> {
    changed_within(message, examples, random, DEPTH_MAX)
}

fn changed_within(message: &[u8], examples: &[Vec<u8>], random: &Random, depth: u32) -> Option<Vec<u8>> {
    let mut fields = read(message)?;
    let at = random.index(fields.len());
    match random.below(12) {
        0 => drop(fields.remove(at)),
        1 => fields.insert(random.index(fields.len() + 1), fields[at].clone()),
        2 => fields[at].0 = 1 + random.below(20),
        3 => fields.push((1 + random.below(20), Value::Number(any_number(random)))),
        _ => match &mut fields[at].1 {
            Value::Number(value) => *value = any_number(random),
            Value::Fixed(bytes) => {
                let length = bytes.len();
                bytes.copy_from_slice(&any_number(random).to_le_bytes()[..length]);
            }
            Value::Bytes(bytes) => {
                let within =
                    if depth == 0 { None } else { changed_within(bytes, examples, random, depth - 1) };
                match within.filter(|_| random.chance(0.9)) {
                    Some(within) => *bytes = within,
                    None => change(bytes, examples, random),
                }
            }
        },
    }
    Some(write(&fields))
}
