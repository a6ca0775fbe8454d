//! The queue of waiting sequences, in [fair](super::fairness) order: the next is from the tenant, and then from the
//! request, with the fewest running sequences. Those with equally many take turns.

use std::collections::VecDeque;

use super::fairness::{Flow, Shares, is_background};
use super::sequence::{SeqId, Sequence};

#[derive(Debug)]
struct Request {
    flow: Flow,
    /// Never empty.
    sequences: VecDeque<Sequence>,
}

#[derive(Debug)]
struct Tenant {
    id: u64,
    /// By priority, then in the order of their turns. Never empty.
    requests: VecDeque<Request>,
}

#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// In the order of their turns.
    tenants: VecDeque<Tenant>,
}

impl Tenant {
    fn take_request(&mut self, flow: Flow) -> Option<Request> {
        self.requests.remove(self.requests.iter().position(|request| request.flow == flow)?)
    }

    /// A request that has waited at another instance goes ahead of those that have arrived after it.
    fn insert_by_arrival(&mut self, request: Request) {
        let Flow { priority, arrived_us, .. } = request.flow;
        let requests = &mut self.requests;
        let end = requests.partition_point(|other| other.flow.priority <= priority);
        let is_later = |other: &&Request| other.flow.priority == priority && other.flow.arrived_us > arrived_us;
        requests.insert(end - requests.range(..end).rev().take_while(is_later).count(), request);
    }

    fn insert_last(&mut self, request: Request) {
        let at = self.requests.partition_point(|other| other.flow.priority <= request.flow.priority);
        self.requests.insert(at, request);
    }
}

impl Waiting {
    pub fn is_empty(&self) -> bool {
        self.tenants.is_empty()
    }

    pub fn has_interactive(&self) -> bool {
        self.tenants.iter().any(|tenant| !is_background(tenant.id))
    }

    /// The number of sequences of each tenant that has any.
    pub fn by_tenant(&self) -> impl Iterator<Item = (u64, usize)> {
        self.tenants.iter().map(|tenant| (tenant.id, tenant.requests.iter().map(|r| r.sequences.len()).sum()))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Sequence> {
        self.tenants.iter().flat_map(|tenant| &tenant.requests).flat_map(|request| &request.sequences)
    }

    /// The first sequence of each request.
    pub fn fronts(&self) -> impl Iterator<Item = &Sequence> {
        self.tenants.iter().flat_map(|tenant| &tenant.requests).filter_map(|request| request.sequences.front())
    }

    pub fn interactive(&self) -> impl Iterator<Item = &Sequence> {
        let tenants = self.tenants.iter().filter(|tenant| !is_background(tenant.id));
        tenants.flat_map(|tenant| &tenant.requests).flat_map(|request| &request.sequences)
    }

    /// Adds a new sequence.
    pub fn push_back(&mut self, s: Sequence) {
        let at = self.tenants.iter().position(|tenant| tenant.id == s.params.flow.tenant).unwrap_or_else(|| {
            self.tenants.push_back(Tenant { id: s.params.flow.tenant, requests: VecDeque::new() });
            self.tenants.len() - 1
        });
        let tenant = &mut self.tenants[at];
        match tenant.requests.iter_mut().rfind(|request| request.flow == s.params.flow) {
            Some(request) => request.sequences.push_back(s),
            None => tenant.insert_by_arrival(Request { flow: s.params.flow, sequences: VecDeque::from([s]) }),
        }
    }

    /// Returns a sequence that was taken, and its turn to its request and tenant.
    pub fn push_front(&mut self, s: Sequence) {
        let flow = s.params.flow;
        let mut tenant = self.take_tenant(flow.tenant).unwrap_or(Tenant { id: flow.tenant, requests: VecDeque::new() });
        let mut request = tenant.take_request(flow).unwrap_or(Request { flow, sequences: VecDeque::new() });
        request.sequences.push_front(s);
        let at = tenant.requests.partition_point(|other| other.flow.priority < flow.priority);
        tenant.requests.insert(at, request);
        self.tenants.push_front(tenant);
    }

    /// The sequence to admit next.
    pub fn head(&self, shares: &Shares) -> Option<&Sequence> {
        let has_interactive = self.has_interactive();
        let tenants = self.tenants.iter().filter(|tenant| is_background(tenant.id) != has_interactive);
        let requests = &first_smallest(tenants, |tenant| shares.tenant(tenant.id))?.requests;
        let priority = requests.front()?.flow.priority;
        let urgent = requests.iter().take_while(|request| request.flow.priority == priority);
        first_smallest(urgent, |request| shares.request(request.flow))?.sequences.front()
    }

    /// The first sequence of each request with the tenant and priority of `flow`, in the order of their turns from `flow` on.
    pub fn class_mut(&mut self, flow: Flow) -> impl Iterator<Item = &mut Sequence> {
        let tenant = self.tenants.iter_mut().find(|tenant| tenant.id == flow.tenant);
        let requests = tenant.into_iter().flat_map(|tenant| &mut tenant.requests).skip_while(move |it| it.flow != flow);
        requests.take_while(move |it| it.flow.priority == flow.priority).filter_map(|it| it.sequences.front_mut())
    }

    /// Takes the first sequence of `flow`, which ends the turn of its request and tenant.
    pub fn pop(&mut self, flow: Flow) -> Option<Sequence> {
        let mut tenant = self.take_tenant(flow.tenant)?;
        let s = tenant.take_request(flow).and_then(|mut request| {
            let s = request.sequences.pop_front();
            if !request.sequences.is_empty() {
                tenant.insert_last(request);
            }
            s
        });
        if !tenant.requests.is_empty() {
            self.tenants.push_back(tenant);
        }
        s
    }

    pub fn remove(&mut self, seq: SeqId) -> Option<Sequence> {
        let mut requests = self.tenants.iter_mut().flat_map(|tenant| &mut tenant.requests);
        let s = requests.find_map(|r| r.sequences.remove(r.sequences.iter().position(|s| s.id == seq)?))?;
        self.tenants.retain_mut(|tenant| {
            tenant.requests.retain(|request| !request.sequences.is_empty());
            !tenant.requests.is_empty()
        });
        Some(s)
    }

    fn take_tenant(&mut self, id: u64) -> Option<Tenant> {
        self.tenants.remove(self.tenants.iter().position(|tenant| tenant.id == id)?)
    }
}

/// Like `min_by_key`, but stops at the first 0, which is usually the first item of a long queue.
fn first_smallest<T: Copy>(items: impl IntoIterator<Item = T>, size: impl Fn(T) -> usize) -> Option<T> {
    let mut smallest = None;
    for item in items {
        match size(item) {
            0 => return Some(item),
            size if smallest.is_none_or(|(_, least)| size < least) => smallest = Some((item, size)),
            _ => {}
        }
    }
    smallest.map(|(item, _)| item)
}
