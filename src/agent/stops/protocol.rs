//! The state machine of this machine's planned stops. Does no I/O; times are offsets on a monotonic clock.
//!
//! A copy is *listed* while the store may have its heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::stops::{StopPermit, StopReason, StopRequest};

/// A stop or restart that nothing but its clients delays any more.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WantedStop {
    pub reason: StopReason,
    pub needs_permit: bool,
    /// The unit and the others that stop with it, each with its `UpdateDrain=`.
    pub copies: BTreeMap<UnitName, Duration>,
}

/// A unit for which the agent sends heartbeats.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObservedCopy {
    pub service: String,
    pub pid: Option<u32>,
    /// The copy is healthy, or has not been checked yet.
    pub may_serve: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopVerdict {
    Now,
    /// The copies have drained at this time, unless they are listed again.
    At(Duration),
    /// The stop waits for its permit, or for the store to delete a heartbeat.
    Later,
}

/// A conditional write of a request. An unconditional one could take effect late, and void a permit that is in use.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestWrite {
    pub unit: UnitName,
    /// `None` deletes the request.
    pub request: Option<StopRequest>,
    /// `None` if the key must not exist.
    pub prev_index: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Stop {
    wanted: WantedStop,
    phase: StopPhase,
    /// Whether the stop waits for the drain times. Set when it leaves [`StopPhase::Asking`].
    drains: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum StopPhase {
    /// The copies serve as usual.
    Asking,
    Draining,
    /// The driver has been told to go ahead.
    Stopping,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Listing {
    Listed,
    UnlistedAt(Duration),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct StoredRequest {
    index: u64,
    /// Set only if this process has written the request, and no later write of it can still take effect.
    content: Option<StopRequest>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StopProtocol {
    stops: BTreeMap<UnitName, Stop>,
    copies: BTreeMap<UnitName, ObservedCopy>,
    /// Has no entry for a process that was never listed. `None` until the stored heartbeats have been read.
    listings: Option<BTreeMap<UnitName, Listing>>,
    requests: BTreeMap<UnitName, StoredRequest>,
}

/// The driver's side.
impl StopProtocol {
    /// Begins or continues the stop of `unit`. After [`StopVerdict::Now`], call [`Self::end_stops`] when the job has ended.
    pub fn advance(&mut self, unit: &UnitName, wanted: WantedStop, now: Duration) -> StopVerdict {
        let covers = |stop: &Stop| wanted.copies.keys().all(|copy| stop.wanted.copies.contains_key(copy));
        let mut stop = match self.stops.remove(unit) {
            Some(stop) if stop.phase != StopPhase::Asking && covers(&stop) => stop,
            _ => Stop { wanted, phase: StopPhase::Asking, drains: false },
        };
        let verdict = self.advance_phase(&mut stop, now);
        self.stops.insert(unit.clone(), stop);
        verdict
    }

    fn advance_phase(&self, stop: &mut Stop, now: Duration) -> StopVerdict {
        let Some(listings) = &self.listings else { return StopVerdict::Later };
        if stop.phase == StopPhase::Asking {
            if self.request_for(stop).is_some() {
                return StopVerdict::Later;
            }
            stop.phase = StopPhase::Draining;
            stop.drains = stop.wanted.copies.keys().any(|copy| listings.contains_key(copy));
        }
        let mut drained_at = now;
        for (copy, drain_time) in &stop.wanted.copies {
            match listings.get(copy) {
                Some(Listing::Listed) => return StopVerdict::Later,
                Some(Listing::UnlistedAt(time)) if stop.drains => {
                    drained_at = drained_at.max(time.saturating_add(*drain_time))
                }
                Some(Listing::UnlistedAt(_)) | None => {}
            }
        }
        if drained_at > now {
            return StopVerdict::At(drained_at);
        }
        stop.phase = StopPhase::Stopping;
        StopVerdict::Now
    }

    /// Forgets the waiting stops that `is_cancelled` selects. Their copies are listed again.
    pub fn cancel_stops(&mut self, is_cancelled: impl Fn(&UnitName) -> bool) {
        self.stops.retain(|unit, stop| stop.phase == StopPhase::Stopping || !is_cancelled(unit));
    }

    /// Forgets the stops that have gone ahead, if `has_ended` accepts the unit and what was wanted.
    pub fn end_stops(&mut self, has_ended: impl Fn(&UnitName, &WantedStop) -> bool) {
        self.stops.retain(|unit, stop| stop.phase != StopPhase::Stopping || !has_ended(unit, &stop.wanted));
    }

    pub fn has_stops(&self) -> bool {
        !self.stops.is_empty()
    }

    pub fn stop_of(&self, unit: &UnitName) -> Option<&WantedStop> {
        self.stops.get(unit).map(|stop| &stop.wanted)
    }

    /// Returns the copies that are draining or have drained, and so report `withdrawn`.
    pub fn draining_copies(&self) -> BTreeSet<UnitName> {
        self.copies_of(|stop| stop.drains)
    }

    fn copies_of(&self, selects: impl Fn(&Stop) -> bool) -> BTreeSet<UnitName> {
        let stops = self.stops.values().filter(|stop| selects(stop));
        stops.flat_map(|stop| stop.wanted.copies.keys().cloned()).collect()
    }
}

/// The heartbeat loop's side.
impl StopProtocol {
    pub fn observe_copies(&mut self, copies: BTreeMap<UnitName, ObservedCopy>) {
        let has_same_process = |unit: &UnitName| {
            let before = self.copies.get(unit).and_then(|copy| copy.pid);
            copies.get(unit).is_some_and(|copy| copy.pid.zip(before).is_none_or(|(new, old)| new == old))
        };
        if let Some(listings) = &mut self.listings {
            listings.retain(|unit, listing| *listing == Listing::Listed || has_same_process(unit));
        }
        self.copies = copies;
    }

    /// Returns the copies that must not be listed.
    pub fn withheld_copies(&self) -> BTreeSet<UnitName> {
        self.copies_of(|stop| stop.phase != StopPhase::Asking)
    }

    /// Notes which copies are listed. Call this before heartbeats are written, including those, and again afterwards.
    pub fn observe_listings(&mut self, listed: &BTreeSet<UnitName>, now: Duration) {
        // An earlier agent may have unlisted any running copy a moment ago.
        let may_have_clients = self.copies.iter().filter(|(_, copy)| copy.may_serve);
        let listings = self.listings.get_or_insert_with(|| {
            may_have_clients.map(|(unit, _)| (unit.clone(), Listing::Listed)).collect_map()
        });
        for listing in listings.values_mut().filter(|listing| **listing == Listing::Listed) {
            *listing = Listing::UnlistedAt(now);
        }
        listings.extend(listed.iter().map(|unit| (unit.clone(), Listing::Listed)));
    }

    /// Returns the request that `stop` needs, if any.
    fn request_for(&self, stop: &Stop) -> Option<StopRequest> {
        let serving = stop.wanted.copies.keys().filter_map(|unit| {
            let copy = self.copies.get(unit).filter(|copy| copy.may_serve)?;
            Some((unit.clone(), copy.service.clone()))
        });
        let request = StopRequest { reason: stop.wanted.reason, copies: serving.collect_map() };
        (stop.wanted.needs_permit && !request.copies.is_empty()).then_some(request)
    }

    /// Returns each stop that needs a permit, with its request.
    fn asking(&self) -> impl Iterator<Item = (&UnitName, StopRequest)> {
        let asking = self.stops.iter().filter(|(_, stop)| stop.phase == StopPhase::Asking);
        asking.filter_map(|(unit, stop)| Some((unit, self.request_for(stop)?)))
    }

    /// Takes over the indexes of the stored requests. They must be no older than the last write that has succeeded.
    pub fn observe_requests(&mut self, indexes: BTreeMap<UnitName, u64>) {
        let mut known = std::mem::take(&mut self.requests);
        for (unit, index) in indexes {
            let unchanged = known.remove(&unit).filter(|stored| stored.index == index);
            self.requests.insert(unit, unchanged.unwrap_or(StoredRequest { index, content: None }));
        }
    }

    /// Returns the writes that bring the requests up to date. A request stays until its stop has ended, because only its
    /// permit keeps the scheduler from relying on a heartbeat that is about to go.
    pub fn request_writes(&self) -> Vec<RequestWrite> {
        let write = |unit: &UnitName, request| {
            let prev_index = self.requests.get(unit).map(|stored| stored.index);
            RequestWrite { unit: unit.clone(), request, prev_index }
        };
        let is_stored = |unit, request: &StopRequest| {
            self.requests.get(unit).is_some_and(|stored| stored.content.as_ref() == Some(request))
        };
        let puts = self.asking().filter(|(unit, request)| !is_stored(*unit, request));
        let ended = self.requests.keys().filter(|unit| !self.stops.contains_key(*unit));
        puts.map(|(unit, request)| write(unit, Some(request)))
            .chain(ended.map(|unit| write(unit, None)))
            .collect()
    }

    /// Records the outcome of a write: its index, or `None` if it has failed, and so may yet take effect.
    pub fn record_request_write(&mut self, write: RequestWrite, index: Option<u64>) {
        match (index, write.request) {
            (Some(index), content @ Some(_)) => {
                drop(self.requests.insert(write.unit, StoredRequest { index, content }))
            }
            (Some(_), None) => drop(self.requests.remove(&write.unit)),
            (None, _) => drop(self.requests.entry(write.unit).and_modify(|stored| stored.content = None)),
        }
    }

    /// Returns the index of each request that waits for its permit.
    pub fn open_requests(&self) -> BTreeMap<UnitName, u64> {
        let open = self.asking().filter_map(|(unit, request)| {
            let stored =
                self.requests.get(unit).filter(|stored| stored.content.as_ref() == Some(&request))?;
            Some((unit.clone(), stored.index))
        });
        open.collect_map()
    }

    /// Acts on `permits`. `term` is that of the scheduler lease, from a linearizable read that began after they were seen.
    pub fn receive_permits(&mut self, permits: &BTreeMap<UnitName, StopPermit>, term: u64) {
        for (unit, index) in self.open_requests() {
            let drains = match permits.get(&unit).filter(|permit| permit.request == index) {
                Some(permit) if permit.term == term => permit.drains,
                // The present scheduler may have decided without knowing of this permit.
                Some(_) => {
                    self.requests.insert(unit, StoredRequest { index, content: None });
                    continue;
                }
                None => continue,
            };
            self.stops
                .entry(unit)
                .and_modify(|stop| (stop.phase, stop.drains) = (StopPhase::Draining, drains));
        }
    }
}
