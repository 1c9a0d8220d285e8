//! Section 8 of an encoded state machine: the accounts in key order. It is omitted if there are none.
//!
//! ```text
//! size  field of an account, little-endian
//!    2  length of the key; then the key
//!    1  1 = the key is stored, 0 = it is absent
//!    8  its value, signed; 0 if it is absent
//!    8  its deadline in log time; 0 = none
//!    2  number of reservations, at least 1; then for each, in the order of their prepares:
//!   28    the transaction (see `command::step`)
//!    8    the version of its prepare
//!    2    the add's position among the prepared operations, which have its amount and bounds
//!    2  number of held adds; then for each, in version order:
//!    8    the commit version
//!    8    the transaction's number
//!    8    the amount, signed
//!    2    the add's position among its transaction's operations on this shard
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::Deadline;

use super::{Account, Escrow, Held, KEY_ADDS_MAX, Reservation, SHARD_ADDS_MAX, Stored};
use crate::MachineError;
use crate::command::step::{TRANSACTION_BYTES, TransactionId};
use crate::command::{Action, OPERATIONS_MAX, Reader};
use crate::transactions::{PREPARED_BYTES_MAX, Transactions};

/// The maximum size of the section, in bytes. An account without its adds is smaller than one prepared add to its key.
pub(crate) const SECTION_BYTES_MAX: usize =
    PREPARED_BYTES_MAX + (SHARD_ADDS_MAX + OPERATIONS_MAX) * (TRANSACTION_BYTES + 8 + 2);

const _: () = assert!(KEY_ADDS_MAX <= u16::MAX as usize);

impl Escrow {
    pub(crate) fn encode(&self) -> Option<Bytes> {
        let mut out = BytesMut::new();
        for (key, Account { stored, reserved, held, .. }) in &self.accounts {
            out.put_u16_le(key.len() as u16);
            out.put_slice(key);
            out.put_u8(stored.value.is_some().into());
            out.put_i64_le(stored.value.unwrap_or(0));
            out.put_u64_le(stored.deadline.at_ms);
            out.put_u16_le(reserved.len() as u16);
            for reservation in reserved {
                reservation.transaction.encode(&mut out);
                out.put_u64_le(reservation.version);
                out.put_u16_le(reservation.position);
            }
            out.put_u16_le(held.len() as u16);
            for held in held {
                out.put_u64_le(held.version);
                out.put_u64_le(held.transaction);
                out.put_i64_le(held.delta);
                out.put_u16_le(held.position);
            }
        }
        (!out.is_empty()).then(|| out.freeze())
    }

    /// Reads what [`Self::encode`] returned, and checks that the reservations are exactly the prepared adds.
    pub(crate) fn decode(section: Option<&Bytes>, transactions: &Transactions) -> Result<Self, MachineError> {
        const CORRUPT: MachineError = MachineError("its escrow section is corrupt");
        let (mut escrow, mut reservations, none) = (Self::default(), 0, Bytes::new());
        let mut reader = Reader::new(section.unwrap_or(&none));
        while !reader.is_at_end() {
            let (key, account) = read_account(&mut reader, transactions).ok_or(CORRUPT)?;
            if escrow.accounts.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(CORRUPT);
            }
            reservations += account.reserved.len();
            escrow.adds += account.reserved.len() + account.held.len();
            escrow.accounts.insert(key, account);
        }
        let prepared = transactions.prepared_commands().flat_map(|(_, command)| command.operations());
        let prepared_adds = prepared.filter(|operation| operation.action.is_add()).count();
        if reservations == prepared_adds && section != Some(&none) { Ok(escrow) } else { Err(CORRUPT) }
    }
}

fn read_account(reader: &mut Reader<'_>, transactions: &Transactions) -> Option<(Bytes, Account)> {
    let length = reader.u16("length of the key").ok()?;
    let key = Bytes::copy_from_slice(&reader.slice(length.into(), "key").ok()?);
    let value = match (reader.u8("presence").ok()?, reader.u64("value").ok()?) {
        (0, 0) => None,
        (1, value) => Some(value.cast_signed()),
        _ => return None,
    };
    let stored = Stored { value, deadline: Deadline { at_ms: reader.u64("deadline").ok()?, lease_ms: 0 } };
    let mut account =
        Account { stored, committed: value.unwrap_or(0), reserved: Vec::new(), held: Vec::new() };
    for _ in 0..reader.u16("number of reservations").ok()? {
        let transaction = TransactionId::decode(reader).ok()?;
        let (version, position) = (reader.u64("version").ok()?, reader.u16("position").ok()?);
        let operation = transactions.prepared_operations(&transaction).get(usize::from(position))?;
        let Action::Add { addition, .. } = operation.action else { return None };
        let precedes = |other: &Reservation| other.version <= version && other.transaction != transaction;
        if !transaction.escrow || operation.key != key || !account.reserved.iter().all(precedes) {
            return None;
        }
        account.reserved.push(Reservation { transaction, version, addition, position });
    }
    for _ in 0..reader.u16("number of held adds").ok()? {
        let held = Held {
            version: reader.u64("version").ok()?,
            transaction: reader.u64("transaction").ok()?,
            delta: reader.u64("amount").ok()?.cast_signed(),
            position: reader.u16("position").ok()?,
        };
        if usize::from(held.position) >= OPERATIONS_MAX
            || account.held.last().is_some_and(|last| *last > held)
        {
            return None;
        }
        account.hold(held);
    }
    (!account.reserved.is_empty()).then_some((key, account))
}
