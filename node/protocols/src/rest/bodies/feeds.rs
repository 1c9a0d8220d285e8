//! The bodies of `/v1/feeds`.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::encoding::{Base64, text};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FeedBody {
    /// How long changes are retained if disk space allows: 1 minute to 365 days.
    pub retain_ms: u64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Feeds<'a> {
    feeds: Vec<Feed<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct Feed<'a> {
    /// The prefix as text; null if it is not UTF-8.
    prefix: Option<&'a str>,
    prefix_base64: Base64<&'a [u8]>,
    retain_ms: u64,
}

impl<'a> Feeds<'a> {
    pub(crate) fn from_wire(feeds: &'a [v1::MetaFeed]) -> Self {
        let feed = |v1::MetaFeed { prefix, retain_ms }: &'a v1::MetaFeed| Feed {
            prefix: text(prefix),
            prefix_base64: Base64(&prefix[..]),
            retain_ms: *retain_ms,
        };
        Self { feeds: feeds.iter().map(feed).collect() }
    }
}
