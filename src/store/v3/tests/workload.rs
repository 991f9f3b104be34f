//! Random v3 requests and their surroundings, for `memory`.
//!
//! Costs hide in products of two sizes. Each size is therefore often near its limit, independently of the others.

use std::ops::Range;

use proptest::prelude::*;
use proptest::sample::subsequence;

use muster_proto::*;

pub(super) const KEYS: usize = 120_000;
pub(super) const MAX_OPERATIONS: usize = 8000;
pub(super) const LEASES: usize = 100;

const MAX_VALUE_BYTES: usize = 1 << 20;

pub(super) fn key(number: usize) -> Bytes {
    format!("k{number:06}").into()
}

/// Returns `key` and `range_end` for the keys with these numbers.
pub(super) fn bounds(numbers: Range<usize>) -> (Bytes, Bytes) {
    (key(numbers.start), if numbers.len() == 1 { Bytes::new() } else { key(numbers.end) })
}

/// Returns the lease that a key has at first. Lease 1 has a quarter of the keys, the others share another quarter.
pub(super) fn initial_lease(number: usize) -> i64 {
    [1, 0, 2 + (number / 4 % (LEASES - 1)) as i64, 0][number % 4]
}

/// Returns 1, a number of any magnitude, or one near `max`.
fn size(max: usize) -> impl Strategy<Value = usize> + Clone {
    let any_magnitude = (0.0..1.0).prop_map(move |exponent| (max as f64).powf(exponent) as usize);
    prop_oneof![Just(1), any_magnitude, max.div_ceil(2)..=max]
}

/// Adjacent ranges of equal width, from the first key on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tiles {
    pub count: usize,
    pub width: usize,
}

impl Tiles {
    fn strategy(max_count: usize, max_keys: usize) -> impl Strategy<Value = Self> {
        size(max_count).prop_flat_map(move |count| {
            prop_oneof![Just(1), size((max_keys / count).max(1))].prop_map(move |width| Self { count, width })
        })
    }

    pub(super) fn iter(self) -> impl Iterator<Item = Range<usize>> {
        (0..self.count).map(move |tile| tile * self.width..(tile + 1) * self.width)
    }
}

/// A user whose permissions for the first keys are dealt out to several roles. One more permission covers the rest.
#[derive(Clone, Copy, Debug)]
pub(super) struct UserShape {
    pub roles: usize,
    pub permissions: Tiles,
}

fn user_shape() -> impl Strategy<Value = UserShape> {
    (size(100), Tiles::strategy(1500, KEYS / 10))
        .prop_map(|(roles, permissions)| UserShape { roles, permissions })
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Surroundings {
    /// Number of calls that are made at once.
    pub copies: usize,
    pub watches: Tiles,
    /// Number of streams that share the watches.
    pub streams: usize,
    /// Whether another watch covers all keys and is never read.
    pub has_stalled_watch: bool,
    /// Whether the calls must wait for a thread.
    pub are_threads_busy: bool,
    /// The caller; `None` for root.
    pub user: Option<UserShape>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    Put,
    Delete,
    Range,
    Compare,
    EmptyTxn,
}

/// Operations of several kinds in turn, each on a tile of its own.
#[derive(Clone, Debug)]
pub(super) struct OperationsShape {
    kinds: Vec<OperationKind>,
    tiles: Tiles,
    /// Whether each read covers all tiles.
    reads_all_tiles: bool,
    /// Number of operations in each nested transaction; `None` for no nesting.
    nesting: Option<usize>,
    /// Number of leases that the puts use in turn.
    leases: usize,
    value_bytes: usize,
    prev_kv: bool,
    reads_old_revision: bool,
    /// Limit, sort order and sort target of the ranges.
    selection: (i64, i32, i32),
}

fn operations_shape() -> impl Strategy<Value = OperationsShape> {
    use OperationKind::*;
    let kinds = prop_oneof![Just(vec![Put]), subsequence(vec![Put, Delete, Range, Compare, EmptyTxn], 1..=3)];
    let sizes = (Tiles::strategy(MAX_OPERATIONS, KEYS), size(LEASES), size(MAX_VALUE_BYTES));
    (kinds, sizes, prop::option::of(size(200)), any::<[bool; 4]>(), (0..2i64, 0..3, 0..5)).prop_map(
        |(kinds, (tiles, leases, value_bytes), nesting, flags, selection)| {
            let [reads_all_tiles, has_leases, prev_kv, reads_old_revision] = flags;
            OperationsShape {
                kinds,
                tiles,
                reads_all_tiles,
                nesting,
                leases: if has_leases { leases } else { 0 },
                value_bytes: value_bytes / tiles.count,
                prev_kv,
                reads_old_revision,
                selection,
            }
        },
    )
}

pub(super) fn txn(operations: impl IntoIterator<Item = TxnOperation>) -> TxnRequest {
    let success = operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect();
    TxnRequest { success, ..Default::default() }
}

impl OperationsShape {
    fn read_keys(&self, tile: Range<usize>) -> Range<usize> {
        if self.reads_all_tiles { 0..self.tiles.count * self.tiles.width } else { tile }
    }

    fn operation(&self, position: usize, tile: Range<usize>, old_revision: i64) -> TxnOperation {
        let prev_kv = self.prev_kv;
        match self.kinds[position % self.kinds.len()] {
            OperationKind::Put => TxnOperation::Put(PutRequest {
                key: key(tile.start),
                value: vec![b'v'; self.value_bytes].into(),
                lease: position.checked_rem(self.leases).map_or(0, |lease| lease as i64 + 1),
                prev_kv,
                ..Default::default()
            }),
            OperationKind::Delete => {
                let (key, range_end) = bounds(tile);
                TxnOperation::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
            }
            OperationKind::Range => {
                let ((key, range_end), (limit, sort_order, sort_target)) =
                    (bounds(self.read_keys(tile)), self.selection);
                let revision = if self.reads_old_revision { old_revision } else { 0 };
                let range = RangeRequest {
                    key,
                    range_end,
                    limit,
                    revision,
                    sort_order,
                    sort_target,
                    ..Default::default()
                };
                TxnOperation::Range(range)
            }
            OperationKind::Compare => {
                let (key, range_end) = bounds(self.read_keys(tile));
                // The version of each key is greater than 0, so no key ends the comparison early.
                let compare =
                    Compare { key, range_end, result: CompareResult::Greater.into(), ..Default::default() };
                TxnOperation::Txn(TxnRequest { compare: vec![compare], ..Default::default() })
            }
            OperationKind::EmptyTxn => TxnOperation::Txn(txn([])),
        }
    }

    /// Returns the only operation, or a transaction of all.
    pub(super) fn build(&self, old_revision: i64) -> TxnOperation {
        let operations = self.tiles.iter().enumerate();
        let operations =
            Vec::from_iter(operations.map(|(position, tile)| self.operation(position, tile, old_revision)));
        match (&operations[..], self.nesting) {
            ([only], None) => only.clone(),
            (_, None) => TxnOperation::Txn(txn(operations)),
            (_, Some(size)) => TxnOperation::Txn(txn(operations
                .chunks(size)
                .map(|part| TxnOperation::Txn(txn(part.to_vec()))))),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum RequestShape {
    Operations(OperationsShape),
    LeaseKeys(i64),
    LeaseKeepAlive(i64),
    LeaseRevoke(i64),
    MemberAdd { urls: usize },
    Compact,
}

impl RequestShape {
    /// Returns how many copies together cost about as much as a read of all keys.
    fn max_copies(&self) -> usize {
        let keys = match self {
            Self::Operations(shape) => {
                let reads = shape
                    .kinds
                    .iter()
                    .any(|kind| matches!(kind, OperationKind::Range | OperationKind::Compare));
                let width = if reads { shape.read_keys(0..shape.tiles.width).len() } else { 10 };
                shape.tiles.count * (width + shape.value_bytes / 200)
            }
            Self::LeaseKeys(_) => KEYS / 4,
            _ => 1,
        };
        (KEYS / keys).clamp(1, 200)
    }
}

pub(super) fn round() -> impl Strategy<Value = (RequestShape, Surroundings)> {
    let lease = || size(LEASES).prop_map(|id| id as i64);
    let request = prop_oneof![
        20 => operations_shape().prop_map(RequestShape::Operations),
        1 => lease().prop_map(RequestShape::LeaseKeys),
        1 => lease().prop_map(RequestShape::LeaseKeepAlive),
        1 => lease().prop_map(RequestShape::LeaseRevoke),
        1 => size(8000).prop_map(|urls| RequestShape::MemberAdd { urls }),
        1 => Just(RequestShape::Compact),
    ];
    request.prop_flat_map(|request| {
        let surroundings = (
            size(request.max_copies()),
            (Tiles::strategy(8000, KEYS), size(1000)),
            any::<[bool; 2]>(),
            prop::option::weighted(0.7, user_shape()),
        );
        let surroundings = surroundings.prop_map(
            |(copies, (watches, streams), [has_stalled_watch, are_threads_busy], user)| Surroundings {
                copies,
                watches,
                streams: streams.min(watches.count),
                has_stalled_watch,
                are_threads_busy,
                user,
            },
        );
        (Just(request), surroundings)
    })
}
