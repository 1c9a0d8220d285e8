//! Chooses the path of one link: directly to the peer, or through a [tunnel](crate::tunnel). Runs on the link's task.
//!
//! A late response does not show whether the path or the peer is at fault, or whether the link is merely busy. So it
//! only starts a *trial*: two new connections, on the current path and on another, race through the same exchange. A
//! slow, paused or distant peer delays both, and the link stays as it is. The idea of detours is from NIFTY (Alfatafta
//! et al., OSDI 2020).

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_proto::v1;
use krita_runtime::{Backoff, Instant, Notify, Runtime, timeout};

use crate::connect::{ConnectError, call, connect};
use crate::connection::Connection;
use crate::peer::{LinkEvent, PeerOptions, STABLE_AFTER};
use crate::tunnel::{self, Detour};

/// How long a direct connection attempt runs alone.
const HEAD_START: Duration = Duration::from_millis(300);

/// The most that the attempt of a detour delays the next direct attempt.
const DETOUR_WAIT_MAX: Duration = Duration::from_secs(1);

/// This many attempts after a loss are only direct. A crash is the usual cause, and the cores are busy with elections.
const DIRECT_RETRIES: u32 = 3;

/// The direct path is unreliable if this many connections to one process in a row were short-lived.
const SHORT_LIVES_MAX: u32 = 3;

/// The exchange of a trial. It has enough packets of full size to reveal packet loss or a wrong MTU.
const TRIAL_ROUNDS: usize = 8;
const TRIAL_PADDING: &[u8] = &[0; 4096];
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The padding with which an abandoned path is tested. That path is idle, so only a large exchange reveals a lack of
/// bandwidth.
const TEST_PADDING: &[u8] = &[0; 32 << 10];

/// The preferred path loses a trial only if it takes twice as long as the other, plus this.
const MARGIN: Duration = Duration::from_millis(100);

/// The pause after trials that found no better path. A stall ends it.
const TRIAL_PAUSE: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// How long the direct path must pass every test before the link returns to it, by the number of recent detours.
const PROBATION: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(120));
const TEST_INTERVAL: Duration = Duration::from_secs(1);

/// Earlier detours stop counting after this long on the direct path.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// A connection whose handshake is complete.
pub(super) struct Opened {
    pub(super) connection: Connection,
    pub(super) reply: v1::HelloReply,
    /// `None` if the connection is direct.
    pub(super) detour: Option<Detour>,
}

/// Why a connection was not opened.
enum Failure {
    /// Another path may work.
    Path(String),
    /// The two ends do not accept each other. A detour must not get around that.
    Peer(String),
}

/// What the probes of the current connection have found.
#[derive(Default)]
pub(super) struct Alarms {
    pub(super) late: Notify,
    pub(super) stalled: Notify,
}

/// The history of one link's paths.
pub(super) struct Paths<'a> {
    runtime: &'a Runtime,
    options: &'a PeerOptions,
    /// Selects the next detour to try.
    turn: Cell<u64>,
    recent_detours: Cell<u32>,
    returned_at: Cell<Instant>,
    /// Identifies the peer's process.
    boot_id: Cell<u64>,
    /// How many direct connections to that process in a row were short-lived.
    short_lives: Cell<u32>,
}

impl<'a> Paths<'a> {
    pub(super) fn new(runtime: &'a Runtime, options: &'a PeerOptions) -> Self {
        let (turn, recent_detours, returned_at, boot_id, short_lives) = Default::default();
        Self { runtime, options, turn, recent_detours, returned_at, boot_id, short_lives }
    }

    /// Records a new connection. Returns whether it is the first to this process of the peer.
    pub(super) fn on_connected(&self, boot_id: u64) -> bool {
        let is_first = self.boot_id.replace(boot_id) != boot_id;
        if is_first {
            self.short_lives.set(0);
        }
        is_first
    }

    /// Records the loss of a direct connection.
    pub(super) fn on_lost(&self, lasted: Duration) {
        self.short_lives.update(|count| if lasted < STABLE_AFTER { count + 1 } else { 0 });
    }

    /// Connects after this many consecutive failures. The error is that of the direct path.
    pub(super) async fn connect(&self, failures: u32) -> Result<Opened, String> {
        if self.short_lives.get() >= SHORT_LIVES_MAX
            && let Some(opened) = self.open_detour().await
        {
            self.short_lives.take();
            return Ok(opened);
        }
        let late_detour = async {
            self.runtime.sleep(HEAD_START).await;
            match self.open_detour().await {
                Some(opened) => opened,
                None => pending().await,
            }
        };
        let began = self.runtime.now();
        let detour = match select(pin!(self.open(None)), pin!(late_detour)).await {
            Either::Left((Ok(direct), _)) => return Ok(direct),
            Either::Left((Err(Failure::Peer(problem)), _)) => return Err(problem),
            Either::Left((Err(Failure::Path(problem)), _)) => {
                (self.options.on_event)(LinkEvent::Unreachable);
                let has_tried_detour = self.runtime.now().since(began) > HEAD_START + DETOUR_WAIT_MAX;
                if has_tried_detour || (1..=DIRECT_RETRIES).contains(&failures) {
                    return Err(problem);
                }
                timeout(self.runtime, DETOUR_WAIT_MAX, self.open_detour())
                    .await
                    .ok()
                    .flatten()
                    .ok_or(problem)?
            }
            Either::Right((detour, _)) => detour,
        };
        // The peer may have come back only after the direct attempt began.
        let direct = timeout(self.runtime, HEAD_START, self.open(None)).await;
        Ok(direct.ok().and_then(Result::ok).unwrap_or(detour))
    }

    /// Completes when the link should move from the path `current` to the returned connection.
    pub(super) async fn find_better(&self, current: Option<&Detour>, alarms: &Alarms) -> Opened {
        let other = pin!(self.await_lost_trial(current, alarms));
        match current {
            None => other.await,
            Some(detour) => select(other, pin!(self.await_repair(detour))).await.factor_first().0,
        }
    }

    async fn await_lost_trial(&self, current: Option<&Detour>, alarms: &Alarms) -> Opened {
        let mut fruitless = 0_u32;
        loop {
            let late = async {
                self.runtime.sleep(TRIAL_PAUSE.delay(fruitless)).await;
                let began = self.runtime.now();
                alarms.late.notified().await;
                if self.runtime.now().since(began) > TRIAL_TIMEOUT {
                    fruitless = 0;
                }
            };
            select(pin!(late), pin!(alarms.stalled.notified())).await;
            let is_another = |next: &Detour| current.is_none_or(|current| current.via_node != next.via_node);
            let other = self.next_detour().filter(is_another);
            // One lost packet can decide a trial, so the other path must win twice.
            if (current.is_some() || other.is_some())
                && self.challenge(current, other.as_ref()).await.is_some()
                && let Some(opened) = self.challenge(current, other.as_ref()).await
            {
                return opened;
            }
            fruitless = fruitless.saturating_add(1);
        }
    }

    /// Completes when the direct path has been about as good as the detour for the whole probation.
    async fn await_repair(&self, detour: &Detour) -> Opened {
        let mut good_since = self.runtime.now();
        let is_relapse = good_since.since(self.returned_at.get()) < FORGET_AFTER;
        self.recent_detours.update(|count| if is_relapse { count.saturating_add(1) } else { 1 });
        loop {
            self.runtime.sleep(TEST_INTERVAL).await;
            let began = self.runtime.now();
            let direct = self.exercise(None, TEST_PADDING).await;
            let lead = self.runtime.now().since(began).saturating_sub(MARGIN) / 2;
            let is_outrun = direct.is_some()
                && !lead.is_zero()
                && matches!(
                    timeout(self.runtime, lead, self.exercise(Some(detour), TEST_PADDING)).await,
                    Ok(Some(_))
                );
            let now = self.runtime.now();
            match direct.filter(|_| !is_outrun) {
                None => good_since = now,
                Some(direct) if now.since(good_since) >= PROBATION.delay(self.recent_detours.get()) => {
                    self.returned_at.set(now);
                    return direct;
                }
                Some(_) => {}
            }
        }
    }

    /// Runs a trial. Returns the connection on the path `other` if it wins clearly.
    async fn challenge(&self, current: Option<&Detour>, other: Option<&Detour>) -> Option<Opened> {
        let began = self.runtime.now();
        match select(pin!(self.exercise(current, TRIAL_PADDING)), pin!(self.exercise(other, TRIAL_PADDING)))
            .await
        {
            Either::Left((Some(_), _)) | Either::Right((None, _)) => None,
            Either::Left((None, other)) => other.await,
            Either::Right((Some(other), current)) => {
                let grace = self.runtime.now().since(began) + MARGIN;
                timeout(self.runtime, grace, current).await.ok().flatten().is_none().then_some(other)
            }
        }
    }

    /// Opens a connection, and runs the exchange of a trial on it.
    async fn exercise(&self, detour: Option<&Detour>, padding: &'static [u8]) -> Option<Opened> {
        let probe = v1::Probe { slow: false, padding: Bytes::from_static(padding) };
        let exchange = async {
            let mut opened = self.open(detour).await.ok()?;
            for _ in 0..TRIAL_ROUNDS {
                // An earlier release responds with an error.
                if !matches!(
                    call(&mut opened.connection, &probe).await,
                    Ok(_) | Err(ConnectError::Refused(_))
                ) {
                    return None;
                }
            }
            Some(opened)
        };
        // Boxed, because few links ever run a trial.
        Box::pin(timeout(self.runtime, TRIAL_TIMEOUT, exchange)).await.ok().flatten()
    }

    fn next_detour(&self) -> Option<Detour> {
        self.options.supervisor.as_ref()?.detour(self.turn.replace(self.turn.get() + 1))
    }

    async fn open_detour(&self) -> Option<Opened> {
        self.open(Some(&self.next_detour()?)).await.ok()
    }

    async fn open(&self, detour: Option<&Detour>) -> Result<Opened, Failure> {
        let (direct, hello) = (&self.options.connect, (self.options.hello)());
        let connected = match detour {
            None => Box::pin(connect(self.runtime, direct, hello)).await,
            Some(detour) => Box::pin(tunnel::open(self.runtime, detour, direct.core, hello)).await,
        };
        let (connection, reply) = connected.map_err(|error| match error.is_rejection() {
            true => Failure::Peer(error.to_string()),
            false => Failure::Path(error.to_string()),
        })?;
        (self.options.check)(&reply).map_err(Failure::Peer)?;
        Ok(Opened { connection, reply, detour: detour.cloned() })
    }
}
