//! The outcome of one write, as its session remembers and encodes it.

use bytes::{BufMut, BytesMut};
use krita_engine::ByteReader;
use krita_proto::counter::AddError;

use crate::command::patch::PatchError;
use crate::command::{OPERATIONS_MAX, Operation, decode_add_error, encode_add_error};
use crate::indexes::IndexId;
use crate::sessions::RESULT_BYTES_MAX;
use crate::{FailedOperation, MachineError, OperationOutcome, Outcome, TRUNCATED};

const RESULT_BYTES: usize = 8 + 1 + 8 + 2;
const DIGEST_BYTES: usize = 4;
const SUM_BYTES: usize = 8;
const FAILED_BYTES: usize = 8 + 1 + 2 + 1;
const RESULT_APPLIED: u8 = 1;
const RESULT_CONDITION_FAILED: u8 = 2;
const RESULT_ADD_FAILED: u8 = 5;
const RESULT_PATCH_FAILED: u8 = 6;
const RESULT_UNIQUE_VIOLATION: u8 = 40;
/// The number that is added to an outcome's encoded kind if the outcome has a digest.
const HAS_DIGEST: u8 = 2;
const FLAG_EXISTED: u8 = 1;
const FLAG_CHANGED: u8 = 2;
const FLAG_SUM: u8 = 4;

/// The maximum size of one encoded outcome, in bytes.
pub(crate) const LARGEST_BYTES: usize = RESULT_BYTES + DIGEST_BYTES + OPERATIONS_MAX * (1 + SUM_BYTES);

const _: () = {
    assert!(LARGEST_BYTES <= RESULT_BYTES_MAX, "the largest outcome fits");
    assert!(FAILED_BYTES <= RESULT_BYTES, "admission reserves enough for a failed add or patch");
};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Remembered {
    /// The write's digest; 0 = unknown.
    digest: u32,
    result: FinalOutcome,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum FinalOutcome {
    Applied { version: u64, results: Results },
    ConditionFailed { operation: FailedOperation, current_version: u64 },
    AddFailed { operation: FailedOperation, error: AddError },
    PatchFailed { operation: u16, error: PatchError },
    UniqueViolation { operation: FailedOperation, index: IndexId },
}

/// The encoded results of a write's operations: a flag byte for each operation, followed by the sum for an add. Nearly
/// every write is one put, whose result needs no allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Results {
    One([u8; 1]),
    Many(Box<[u8]>),
}

impl Results {
    fn of(operations: &[OperationOutcome]) -> Self {
        let flags = |operation: &OperationOutcome| {
            let existed = if operation.existed { FLAG_EXISTED } else { 0 };
            let changed = if operation.version != 0 { FLAG_CHANGED } else { 0 };
            existed | changed
        };
        if let [operation @ OperationOutcome { sum: None, .. }] = operations {
            return Self::One([flags(operation)]);
        }
        let mut bytes = Vec::with_capacity(operations.len());
        for operation in operations {
            match operation.sum {
                None => bytes.push(flags(operation)),
                Some(sum) => {
                    bytes.push(flags(operation) | FLAG_SUM);
                    bytes.put_i64_le(sum);
                }
            }
        }
        Self::Many(bytes.into())
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            Self::One(bytes) => bytes,
            Self::Many(bytes) => bytes,
        }
    }

    /// Decodes the operations' outcomes, given the version of the write.
    fn outcomes(&self, version: u64) -> impl Iterator<Item = OperationOutcome> {
        let mut reader = ByteReader::new(self.as_slice());
        std::iter::from_fn(move || {
            (!reader.is_empty()).then(|| take_result(&mut reader, version).expect("encoded by `Results::of`"))
        })
    }
}

/// Takes one operation's result off `reader`.
fn take_result(reader: &mut ByteReader<'_>, version: u64) -> Result<OperationOutcome, MachineError> {
    let flags = reader.u8().ok_or(TRUNCATED)?;
    if flags & !(FLAG_EXISTED | FLAG_CHANGED | FLAG_SUM) != 0 {
        return Err(MachineError("a stored session result has an unknown flag"));
    }
    Ok(OperationOutcome {
        version: if flags & FLAG_CHANGED == 0 { 0 } else { version },
        existed: flags & FLAG_EXISTED != 0,
        sum: if flags & FLAG_SUM == 0 { None } else { Some(reader.u64().ok_or(TRUNCATED)?.cast_signed()) },
    })
}

/// Appends a final outcome, for an idempotency record. `version` is the version of the command's changes.
pub(crate) fn encode_outcome(version: u64, outcome: &Outcome, out: &mut BytesMut) {
    Remembered::new(0, version, outcome).encode(out);
}

/// Reads what [`encode_outcome`] wrote; `None` for anything else.
pub(crate) fn decode_outcome(bytes: &[u8]) -> Option<Outcome> {
    let mut reader = ByteReader::new(bytes);
    let remembered = Remembered::decode(&mut reader).ok()?;
    reader.is_empty().then(|| remembered.result.outcome())
}

/// The version that was passed to [`encode_outcome`], if the outcome is a success.
pub(crate) fn decode_version(bytes: &[u8]) -> Option<u64> {
    let result = Remembered::decode(&mut ByteReader::new(bytes)).ok()?.result;
    if let FinalOutcome::Applied { version, .. } = result { Some(version) } else { None }
}

fn digest_bytes(digest: u32) -> usize {
    if digest == 0 { 0 } else { DIGEST_BYTES }
}

impl Remembered {
    /// Builds the remembered outcome of an admitted command. `version` is the version of the command's changes.
    pub(super) fn new(digest: u32, version: u64, outcome: &Outcome) -> Self {
        let result = match outcome {
            Outcome::Applied(operations) => {
                FinalOutcome::Applied { version, results: Results::of(operations) }
            }
            &Outcome::AddFailed { operation, error } => FinalOutcome::AddFailed { operation, error },
            &Outcome::PatchFailed { operation, error } => FinalOutcome::PatchFailed { operation, error },
            &Outcome::UniqueViolation { operation, index } => {
                FinalOutcome::UniqueViolation { operation, index }
            }
            Outcome::ConditionFailed { operation, current_version } => {
                FinalOutcome::ConditionFailed { operation: *operation, current_version: *current_version }
            }
            Outcome::SessionUnknown
            | Outcome::SessionsFull
            | Outcome::OtherRequest
            | Outcome::KeyReused
            | Outcome::SequenceOutOfWindow
            | Outcome::Locked(_)
            | Outcome::LostRace
            | Outcome::Prepared { .. }
            | Outcome::Finished
            | Outcome::Settled(_)
            | Outcome::Over
            | Outcome::NotOwner
            | Outcome::Parts(_)
            | Outcome::NoRoom => {
                unreachable!("a refusal is never the outcome of an admitted command")
            }
        };
        Self { digest, result }
    }

    /// The maximum encoded size, in bytes, of the outcome of a command with this digest and these operations.
    pub(super) fn bytes_max(digest: u32, operations: &[Operation]) -> usize {
        let adds = operations.iter().filter(|operation| operation.action.is_add()).count();
        RESULT_BYTES + digest_bytes(digest) + operations.len() + adds * SUM_BYTES
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        digest_bytes(self.digest)
            + match &self.result {
                FinalOutcome::Applied { results, .. } => RESULT_BYTES + results.as_slice().len(),
                FinalOutcome::ConditionFailed { .. } | FinalOutcome::UniqueViolation { .. } => RESULT_BYTES,
                FinalOutcome::AddFailed { .. } | FinalOutcome::PatchFailed { .. } => FAILED_BYTES,
            }
    }

    /// The outcome for a retry with this digest; [`Outcome::OtherRequest`] if the digest shows a different write.
    pub(super) fn outcome_for(&self, digest: u32) -> Outcome {
        if digest != self.digest && digest != 0 && self.digest != 0 {
            return Outcome::OtherRequest;
        }
        self.result.outcome()
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        let (kind, has_digest) = (self.result.kind(), self.digest != 0);
        out.put_u8(if has_digest { kind + HAS_DIGEST } else { kind });
        if has_digest {
            out.put_u32_le(self.digest);
        }
        self.result.encode(out);
    }

    pub(super) fn decode(reader: &mut ByteReader<'_>) -> Result<Self, MachineError> {
        let kind = reader.u8().ok_or(TRUNCATED)?;
        if kind <= HAS_DIGEST
            || matches!(kind, RESULT_ADD_FAILED | RESULT_PATCH_FAILED | RESULT_UNIQUE_VIOLATION)
        {
            return Ok(Self { digest: 0, result: FinalOutcome::decode(kind, reader)? });
        }
        let digest = reader.u32().ok_or(TRUNCATED)?;
        if digest == 0 {
            return Err(MachineError("a stored session result has an empty digest"));
        }
        Ok(Self { digest, result: FinalOutcome::decode(kind - HAS_DIGEST, reader)? })
    }
}

impl FinalOutcome {
    fn kind(&self) -> u8 {
        match self {
            Self::Applied { .. } => RESULT_APPLIED,
            Self::ConditionFailed { .. } => RESULT_CONDITION_FAILED,
            Self::AddFailed { .. } => RESULT_ADD_FAILED,
            Self::PatchFailed { .. } => RESULT_PATCH_FAILED,
            Self::UniqueViolation { .. } => RESULT_UNIQUE_VIOLATION,
        }
    }

    fn outcome(&self) -> Outcome {
        match self {
            Self::Applied { version, results } => Outcome::Applied(results.outcomes(*version).collect()),
            &Self::AddFailed { operation, error } => Outcome::AddFailed { operation, error },
            &Self::PatchFailed { operation, error } => Outcome::PatchFailed { operation, error },
            &Self::UniqueViolation { operation, index } => Outcome::UniqueViolation { operation, index },
            Self::ConditionFailed { operation, current_version } => {
                Outcome::ConditionFailed { operation: *operation, current_version: *current_version }
            }
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Applied { version, results } => {
                out.put_u64_le(*version);
                out.put_u16_le(results.outcomes(*version).count() as u16);
                out.put_slice(results.as_slice());
            }
            Self::AddFailed { operation, error } => {
                out.put_u16_le(operation.encode());
                out.put_u8(encode_add_error(*error));
            }
            Self::UniqueViolation { operation, index } => {
                out.put_u16_le(operation.encode());
                out.put_u64_le(index.0);
            }
            Self::PatchFailed { operation, error } => {
                out.put_u16_le(*operation);
                out.put_u8(*error as u8);
            }
            Self::ConditionFailed { operation, current_version } => {
                out.put_u16_le(operation.encode());
                out.put_u64_le(*current_version);
            }
        }
    }

    fn decode(kind: u8, reader: &mut ByteReader<'_>) -> Result<Self, MachineError> {
        match kind {
            RESULT_APPLIED => {
                let version = reader.u64().ok_or(TRUNCATED)?;
                let count = usize::from(reader.u16().ok_or(TRUNCATED)?);
                // The count is 0 if this shard coordinated a transaction that changed only other shards.
                if count > OPERATIONS_MAX {
                    return Err(MachineError("a stored session result has too many operations"));
                }
                let start = reader.rest();
                (0..count).try_for_each(|_| take_result(reader, version).map(drop))?;
                let results = match &start[..start.len() - reader.rest().len()] {
                    [flags] => Results::One([*flags]),
                    encoded => Results::Many(encoded.into()),
                };
                Ok(Self::Applied { version, results })
            }
            RESULT_ADD_FAILED | RESULT_PATCH_FAILED => {
                let (operation, code) = (reader.u16().ok_or(TRUNCATED)?, reader.u8().ok_or(TRUNCATED)?);
                let failed = match kind {
                    RESULT_ADD_FAILED => decode_add_error(code).map(|error| Self::AddFailed {
                        operation: FailedOperation::decode(operation),
                        error,
                    }),
                    _ => PatchError::decode(code).map(|error| Self::PatchFailed { operation, error }),
                };
                failed.ok_or(MachineError("a stored session result has an unknown error"))
            }
            RESULT_UNIQUE_VIOLATION => Ok(Self::UniqueViolation {
                operation: FailedOperation::decode(reader.u16().ok_or(TRUNCATED)?),
                index: IndexId(reader.u64().ok_or(TRUNCATED)?),
            }),
            RESULT_CONDITION_FAILED => Ok(Self::ConditionFailed {
                operation: FailedOperation::decode(reader.u16().ok_or(TRUNCATED)?),
                current_version: reader.u64().ok_or(TRUNCATED)?,
            }),
            _ => Err(MachineError("a stored session result has an unknown kind")),
        }
    }
}
