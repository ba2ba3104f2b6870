//! The faults and orders of a nemesis run, determined by its seed.

use std::fmt::{self, Display, Formatter};
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use uuid::Uuid;

/// Which program each process runs: two of each, so that one can go on where the other stops. The
/// relays of the first two are embedded, the last two are the relays of the middle two.
pub(crate) const PROCESSES: [&str; 6] = [
    "order-service",
    "order-service",
    "payment-service",
    "payment-service",
    "outbox-relay",
    "outbox-relay",
];

/// Indexes into [`PROCESSES`].
pub(crate) type Victims = Vec<usize>;

/// The plan of one run.
#[derive(Debug, Clone, PartialEq)]
pub struct Schedule {
    pub(crate) seed: u64,
    pub(crate) length: Duration,
    /// `PAYMENT_DEADLINE`.
    pub(crate) deadline: Duration,
    /// Shared settings, with timeouts shorter than the faults.
    pub(crate) settings: Vec<(&'static str, String)>,
    /// Each process's `RELAY` setting.
    pub(crate) relays: [&'static str; PROCESSES.len()],
    pub(crate) orders: Vec<OrderPlan>,
    /// Lanes run concurrently; the faults of one lane follow each other.
    pub(crate) lanes: Vec<Vec<FaultPlan>>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OrderPlan {
    pub(crate) at: Duration,
    pub(crate) key: Uuid,
    pub(crate) customer: Uuid,
    /// It also decides how the gateway behaves.
    pub(crate) amount: i64,
    /// The instance to try first.
    pub(crate) instance: usize,
    /// The request also goes to another instance, concurrently.
    pub(crate) is_duplicated: bool,
    /// How long after the response it is cancelled.
    pub(crate) cancelled_after: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FaultPlan {
    pub(crate) at: Duration,
    pub(crate) lasts: Duration,
    pub(crate) fault: Fault,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Fault {
    /// `kill -9`; it starts again at the end.
    Kill(Victims),
    /// SIGTERM; it starts again at the end.
    Stop(Victims),
    /// SIGSTOP, and SIGCONT at the end.
    Freeze(Victims),
    Server(Server, Outage),
    Network(Server, NetworkFault, Victims),
    /// The gateway hangs.
    Gateway,
    /// Backs up payment-service's database, and restores it at the end.
    DatabaseRestore,
    /// A standby stops following the primary. At the end the primary dies, and the standby takes over.
    Failover,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Server {
    Postgres,
    Nats,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Outage {
    /// Graceful shutdown.
    Stop,
    Crash,
    Freeze,
    /// Backup, then restore. Broker only.
    Restore,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum NetworkFault {
    /// All connections are reset.
    Cut,
    /// Open connections silently drop all traffic.
    Blackhole,
    /// New connections are reset.
    Refuse,
    /// Forwarding pauses.
    Hold,
    Delay(Duration),
}

/// Half of the seeds get this `PAYMENT_DEADLINE`, so that faults delay orders beyond it.
const SHORT_DEADLINE: Duration = Duration::from_secs(6);

/// The other seeds get this one, so that no fault can excuse an order that is not paid.
pub(crate) const LONG_DEADLINE: Duration = Duration::from_hours(1);

/// Orders placed per second, on average.
const ORDERS_PER_SECOND: u64 = 10;

/// Shorter runs end before a half-open connection is detected.
const MIN_BLACKHOLE_RUN: Duration = Duration::from_secs(60);

impl Schedule {
    /// The schedule of this seed for a run of this length.
    pub fn draw(seed: u64, length: Duration) -> Self {
        let mut rng = Rng::with_seed(seed);
        // The lowest bit of the seed chooses the provider.
        let deadline = if seed % 4 < 2 {
            SHORT_DEADLINE
        } else {
            LONG_DEADLINE
        };
        let mut settings = settings(&mut rng);
        settings.push(("PAYMENT_DEADLINE", format!("{}s", deadline.as_secs())));
        let orders = orders(&mut rng, length);
        let often = 500..4_000;
        let rarely = 2_000..8_000;
        let may_lose = length >= MIN_BLACKHOLE_RUN;
        let mut lanes = vec![
            lane(&mut rng, length, &often, |rng| process_fault(rng, 0)),
            lane(&mut rng, length, &often, |rng| process_fault(rng, 2)),
            lane(&mut rng, length, &often, |rng| process_fault(rng, 4)),
            lane(&mut rng, length, &rarely, |rng| {
                server_fault(rng, Server::Postgres)
            }),
            lane(&mut rng, length, &rarely, |rng| {
                server_fault(rng, Server::Nats)
            }),
            lane(&mut rng, length, &often, |rng| {
                network_fault(rng, Server::Postgres, may_lose)
            }),
            lane(&mut rng, length, &often, |rng| {
                network_fault(rng, Server::Nats, may_lose)
            }),
            lane(&mut rng, length, &rarely, |rng| {
                (Fault::Gateway, millis(rng, 500..3_000))
            }),
            lane(&mut rng, length, &rarely, |rng| {
                (Fault::DatabaseRestore, millis(rng, 500..3_000))
            }),
        ];
        let relays = PROCESSES.map(|program| match program {
            "payment-service" => "off",
            _ => pick(&mut rng, &["embedded", "cdc"]),
        });
        // Only half of the seeds, because a standby needs PostgreSQL on this machine and not in Docker.
        if seed % 8 >= 4 {
            let pause = 2_000..length.as_millis().clamp(4_000, 60_000) as u64 * 3 / 4;
            lanes.push(lane(&mut rng, length, &pause, |rng| {
                (Fault::Failover, millis(rng, 100..2_000))
            }));
        }
        Self {
            seed,
            length,
            deadline,
            settings,
            relays,
            orders,
            lanes,
        }
    }

    pub(crate) fn has_failover(&self) -> bool {
        self.lanes
            .iter()
            .flatten()
            .any(|plan| plan.fault == Fault::Failover)
    }
}

fn settings(rng: &mut Rng) -> Vec<(&'static str, String)> {
    let lease = format!("{}ms", rng.u64(1_000..2_000));
    let ack_wait = format!("{}ms", rng.u64(1_500..3_000));
    // Short ones let second publications into the stream, so that the inbox has to know them.
    let window = pick(rng, &["100ms", "1s", "2m"]).to_owned();
    let relay_batch = pick(rng, &["5", "50", "500"]).to_owned();
    let consumer_batch = pick(rng, &["20", "50", "256"]).to_owned();
    let fixed = [
        ("RELAY_PUBLISH_TIMEOUT", "500ms"),
        ("RELAY_BACKOFF_MAX", "2s"),
        ("CONSUMER_BACKOFF_MAX", "2s"),
        ("GATEWAY_TIMEOUT", "1s"),
        ("GATEWAY_PROCESSING_TIME", "4s"),
        ("SHUTDOWN_GRACE", "3s"),
    ];
    let mut settings = vec![
        ("RELAY_LEASE", lease),
        ("CONSUMER_ACK_WAIT", ack_wait),
        ("STREAM_DUPLICATE_WINDOW", window),
        ("RELAY_BATCH", relay_batch),
        ("CONSUMER_PREFETCH", consumer_batch),
    ];
    settings.extend(fixed.map(|(variable, value)| (variable, value.to_owned())));
    settings
}

fn orders(rng: &mut Rng, length: Duration) -> Vec<OrderPlan> {
    let count = length.as_millis() as u64 * ORDERS_PER_SECOND / 1_000;
    let mut orders: Vec<OrderPlan> = (0..count).map(|_| order(rng, length)).collect();
    orders.sort_by_key(|order| order.at);
    orders
}

fn order(rng: &mut Rng, length: Duration) -> OrderPlan {
    let amount = rng.i64(1..100_000);
    OrderPlan {
        at: length.mul_f64(rng.f64()),
        key: Uuid::from_u128(rng.u128(..)),
        customer: Uuid::from_u128(rng.u128(..)),
        // The gateway declines what ends in 13.
        amount: if one_in(rng, 8) {
            amount / 100 * 100 + 13
        } else {
            amount
        },
        instance: rng.usize(0..2),
        is_duplicated: one_in(rng, 6),
        // Before, while and after it is paid.
        cancelled_after: one_in(rng, 3).then(|| millis(rng, 0..2_000)),
    }
}

/// Draws faults, one after the other, until the time is over.
fn lane(
    rng: &mut Rng,
    length: Duration,
    pause: &Range<u64>,
    draw: impl Fn(&mut Rng) -> (Fault, Duration),
) -> Vec<FaultPlan> {
    let mut faults = Vec::new();
    let mut at = Duration::ZERO;
    loop {
        at += millis(rng, pause.clone());
        if at > length {
            return faults;
        }
        let (fault, lasts) = draw(rng);
        if at + lasts <= length {
            faults.push(FaultPlan { at, lasts, fault });
            at += lasts;
        }
    }
}

/// A fault of process `first`, its replica, or both.
fn process_fault(rng: &mut Rng, first: usize) -> (Fault, Duration) {
    let victims = if one_in(rng, 4) {
        vec![first, first + 1]
    } else {
        vec![first + rng.usize(0..2)]
    };
    match rng.u32(0..10) {
        0..5 => (Fault::Kill(victims), millis(rng, 0..2_000)),
        5 => (Fault::Stop(victims), millis(rng, 0..2_000)),
        // Most of them longer than any lease.
        _ => (Fault::Freeze(victims), millis(rng, 500..5_000)),
    }
}

fn server_fault(rng: &mut Rng, server: Server) -> (Fault, Duration) {
    let outage = match server {
        Server::Postgres => pick(rng, &[Outage::Stop, Outage::Crash, Outage::Freeze]),
        Server::Nats => pick(
            rng,
            &[Outage::Stop, Outage::Crash, Outage::Freeze, Outage::Restore],
        ),
    };
    (Fault::Server(server, outage), millis(rng, 0..3_000))
}

fn network_fault(rng: &mut Rng, server: Server, may_lose: bool) -> (Fault, Duration) {
    let all = 0..PROCESSES.len();
    let victims = if one_in(rng, 3) {
        all.collect()
    } else {
        vec![rng.usize(all)]
    };
    let (kind, lasts) = match rng.u32(0..5) {
        0 => (NetworkFault::Cut, Duration::ZERO),
        1 if may_lose => (NetworkFault::Blackhole, Duration::ZERO),
        2 => (NetworkFault::Refuse, millis(rng, 500..3_000)),
        3 => (NetworkFault::Hold, millis(rng, 500..5_000)),
        _ => (
            NetworkFault::Delay(millis(rng, 10..300)),
            millis(rng, 1_000..4_000),
        ),
    };
    (Fault::Network(server, kind, victims), lasts)
}

fn millis(rng: &mut Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.u64(range))
}

fn one_in(rng: &mut Rng, n: u32) -> bool {
    rng.u32(0..n) == 0
}

fn pick<T: Copy>(rng: &mut Rng, from: &[T]) -> T {
    from[rng.usize(0..from.len())]
}

impl Fault {
    /// The label in the report.
    pub(crate) fn kind(&self) -> String {
        match self {
            Self::Kill(_) => "kill -9".to_owned(),
            Self::Stop(_) => "SIGTERM".to_owned(),
            Self::Freeze(_) => "freeze".to_owned(),
            Self::Server(server, outage) => format!("{server} {outage}"),
            Self::Network(server, kind, _) => format!("connections to {server} {kind}"),
            Self::Gateway => "gateway hangs".to_owned(),
            Self::DatabaseRestore => "database restore".to_owned(),
            Self::Failover => "asynchronous failover".to_owned(),
        }
    }

    fn victims(&self) -> &[usize] {
        match self {
            Self::Kill(victims)
            | Self::Stop(victims)
            | Self::Freeze(victims)
            | Self::Network(_, _, victims) => victims,
            Self::Server(..) | Self::Gateway | Self::DatabaseRestore | Self::Failover => &[],
        }
    }
}

impl Display for Server {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Postgres => "PostgreSQL",
            Self::Nats => "NATS",
        })
    }
}

impl Display for Outage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stop => "restart",
            Self::Crash => "crash",
            Self::Freeze => "freeze",
            Self::Restore => "restore",
        })
    }
}

impl Display for NetworkFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cut => "cut",
            Self::Blackhole => "lost",
            Self::Refuse => "refused",
            Self::Hold => "held",
            Self::Delay(_) => "delayed",
        })
    }
}

impl Display for FaultPlan {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {} ms", self.fault.kind(), self.lasts.as_millis())?;
        for victim in self.fault.victims() {
            write!(f, ", {} {}", PROCESSES[*victim], victim % 2 + 1)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_seed_determines_the_schedule() {
        assert_eq!(Schedule::draw(7, MINUTE), Schedule::draw(7, MINUTE));
        assert_ne!(
            Schedule::draw(7, MINUTE).lanes,
            Schedule::draw(8, MINUTE).lanes
        );
    }

    #[test]
    fn the_faults_of_a_lane_follow_each_other_and_end_in_time() {
        for lane in Schedule::draw(7, 10 * MINUTE).lanes {
            assert!(
                lane.windows(2)
                    .all(|pair| pair[0].at + pair[0].lasts <= pair[1].at)
            );
            assert!(
                lane.iter()
                    .all(|fault| fault.at + fault.lasts <= 10 * MINUTE)
            );
        }
    }

    #[test]
    fn ten_minutes_bring_every_kind_of_fault() {
        let schedule = Schedule::draw(7, 10 * MINUTE);
        let kinds: BTreeSet<String> = schedule
            .lanes
            .iter()
            .flatten()
            .map(|plan| plan.fault.kind())
            .collect();
        assert_eq!(kinds.len(), 3 + 3 + 4 + 2 * 5 + 3, "{kinds:?}");
    }
}
