//! The accounts of the memory ledger, with the guarantee and the cap of each.

/// The largest message of the small lanes. A full scan page fits.
const SMALL_BYTES_MAX: usize = 2 << 20;

/// The account to which a reservation is charged: a class of messages, or a pool of working memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// Requests of up to 2 MiB.
    SmallRequests,
    /// Requests larger than 2 MiB.
    LargeRequests,
    /// Responses of up to 2 MiB.
    SmallResponses,
    /// Responses larger than 2 MiB.
    LargeResponses,
    /// Pages that REST and gRPC scans have buffered.
    Scans,
    /// Raft messages, snapshot chunks and other traffic between nodes.
    Peers,
    /// Values that are being read for responses.
    Reads,
    /// Log entries that are being read to be applied.
    LogReads,
    /// Patched values that are not proposed yet. A small request can produce a large one.
    Patches,
    /// Patched values of transactions. A stalled transaction must not delay other patches.
    TransactionPatches,
    /// Patched values that wait for unique claims. An unavailable shard must not delay other patches.
    Claims,
    /// Values that are being read for unique indexes.
    UniqueReads,
    /// Values that are being read to build and clean indexes.
    IndexReads,
    /// Keys that queries sort.
    Sorts,
    /// The locks of reads for update, which outlive their requests.
    Locks,
    /// Memtables that views retain.
    Views,
    /// Recent changes that are buffered for watches.
    Changes,
    /// Pages of the history that other nodes have not fetched yet.
    History,
    /// The full-size buffers of native connections.
    Buffers,
    /// HTTP/2 streams beyond the first ones of each connection.
    Streams,
    /// Request bodies of such streams.
    StreamUploads,
    /// Small, unsent HTTP/2 responses. Their owners are the connections.
    StreamResponses,
}

impl Lane {
    /// The lanes of messages in flight, which share one limit.
    pub const IN_FLIGHT: [Self; 6] = [
        Self::SmallRequests,
        Self::LargeRequests,
        Self::SmallResponses,
        Self::LargeResponses,
        Self::Scans,
        Self::Peers,
    ];

    /// The pools, which share another limit.
    pub const POOLS: [Self; 16] = [
        Self::Reads,
        Self::LogReads,
        Self::Patches,
        Self::TransactionPatches,
        Self::Claims,
        Self::UniqueReads,
        Self::IndexReads,
        Self::Sorts,
        Self::Locks,
        Self::Views,
        Self::Changes,
        Self::History,
        Self::Buffers,
        Self::Streams,
        Self::StreamUploads,
        Self::StreamResponses,
    ];

    /// The pools that a client can hold for minutes. Together they may borrow only five eighths of the pools' limit.
    pub(super) const LONG_LIVED: [Self; 4] =
        [Self::Views, Self::Streams, Self::StreamUploads, Self::StreamResponses];

    pub(super) const COUNT: usize = Self::IN_FLIGHT.len() + Self::POOLS.len();

    /// The lane of a request of this size.
    pub fn of_request(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::SmallRequests } else { Self::LargeRequests }
    }

    /// The lane of a response of this size.
    pub fn of_response(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::SmallResponses } else { Self::LargeResponses }
    }

    /// The lane's label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::SmallRequests => "small_requests",
            Self::LargeRequests => "large_requests",
            Self::SmallResponses => "small_responses",
            Self::LargeResponses => "large_responses",
            Self::Scans => "scans",
            Self::Peers => "peers",
            Self::Reads => "reads",
            Self::LogReads => "log_reads",
            Self::Patches => "patches",
            Self::TransactionPatches => "transaction_patches",
            Self::Claims => "claims",
            Self::UniqueReads => "unique_reads",
            Self::IndexReads => "index_reads",
            Self::Sorts => "sorts",
            Self::Locks => "locks",
            Self::Views => "views",
            Self::Changes => "changes",
            Self::History => "history",
            Self::Buffers => "buffers",
            Self::Streams => "streams",
            Self::StreamUploads => "stream_uploads",
            Self::StreamResponses => "stream_responses",
        }
    }

    /// Returns how much of `limit` is set aside for this lane. Other lanes cannot borrow those bytes.
    pub(super) fn guaranteed_bytes(self, limit: usize) -> usize {
        if self.is_pool() {
            (limit / 64).min(self.bytes_max(limit))
        } else if matches!(self, Self::SmallRequests | Self::SmallResponses) {
            limit / 8
        } else {
            0
        }
    }

    /// Returns the most that this lane may borrow. More would not make its work faster.
    pub(crate) fn bytes_max(self, limit: usize) -> usize {
        match self {
            Self::SmallRequests
            | Self::LargeRequests
            | Self::SmallResponses
            | Self::LargeResponses
            | Self::Scans
            | Self::Peers => limit,
            Self::IndexReads | Self::Changes => 16 << 20,
            Self::Reads | Self::Claims | Self::UniqueReads | Self::Locks => 32 << 20,
            Self::Patches | Self::TransactionPatches | Self::Views | Self::History => 64 << 20,
            Self::Streams | Self::StreamUploads | Self::StreamResponses => 384 << 20,
            Self::LogReads | Self::Sorts => limit / 2,
            // An idle connection never returns its buffers.
            Self::Buffers => limit / 8,
        }
    }

    pub(super) fn is_pool(self) -> bool {
        self as usize >= Self::IN_FLIGHT.len()
    }

    /// The lanes that share this lane's limit, including itself.
    pub(super) fn group(self) -> &'static [Self] {
        if self.is_pool() { &Self::POOLS } else { &Self::IN_FLIGHT }
    }
}
