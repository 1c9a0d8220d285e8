//! The cursor of a change of a queue's settings.
//!
//! A change names only some settings, so the node merges it into the stored ones. The cursor fixes what it is merged
//! into, and a request id. All attempts with one cursor therefore send the same transaction, which applies at most
//! once.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use krita_proto::v1;
use prost::Message as _;

#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(super) struct SettingsCursor {
    /// The stored settings and their version, which is 0 if there are none.
    pub(super) settings: v1::QueueSettings,
    pub(super) version: u64,
    /// The fields of the request id. The version alone would not do, because deleting the queue sets it back to 0.
    pub(super) session: u64,
    pub(super) register_until_ms: u64,
}

impl SettingsCursor {
    pub(super) fn request_id(&self) -> Option<v1::RequestId> {
        let Self { session, register_until_ms, .. } = *self;
        (session != 0).then(|| v1::RequestId {
            session,
            sequence: 1,
            register_until_ms,
            ..Default::default()
        })
    }

    pub(super) fn encode(&self) -> String {
        let settings = URL_SAFE_NO_PAD.encode(self.settings.encode_to_vec());
        format!("{:x}.{:x}.{:x}.{settings}", self.version, self.session, self.register_until_ms)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, '.');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let (version, session, register_until_ms) = (number()?, number()?, number()?);
        let settings = v1::QueueSettings::decode(&URL_SAFE_NO_PAD.decode(parts.next()?).ok()?[..]).ok()?;
        settings.check().is_ok().then_some(Self { settings, version, session, register_until_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_cursor_with_valid_settings_is_decoded() {
        let settings = v1::QueueSettings { max_attempts: Some(3), ..Default::default() };
        let cursor = SettingsCursor { settings, version: 7, session: u64::MAX, register_until_ms: 9 };
        assert_eq!(SettingsCursor::decode(&cursor.encode()), Some(cursor));
        let settings = v1::QueueSettings { backoff_ms: Some(u64::MAX), ..settings };
        for text in ["", "1.2.3", "1.2.x.", "1.2.3.!", &SettingsCursor { settings, ..cursor }.encode()] {
            assert_eq!(SettingsCursor::decode(text), None, "{text}");
        }
    }
}
