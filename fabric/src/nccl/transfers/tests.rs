use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn arbitrary_control_messages_never_panic(
        mut bytes in prop::collection::vec(any::<u8>(), 0..3 * TOLD),
        whole in any::<bool>(),
    ) {
        prop_assert_eq!(Peer::default().greeted(&bytes).is_ok(), [16, 16 + 2 * 128].contains(&bytes.len()));
        if whole {
            bytes.truncate(bytes.len() / TOLD * TOLD);
        }
        let mut its = Peer { invited: Some([Id([0; 128]); 2]), ..Peer::default() };
        prop_assert!(its.told(&Regions::default(), &bytes).is_err(), "copies to unregistered memory must be rejected");
        prop_assert!(its.inbox.is_empty());
    }
}

/// A stub stream that is always idle.
struct Idle;
#[allow(unsafe_code)]
// SAFETY: these tests never submit work, so the null handle is never used.
unsafe impl GpuQueue for Idle {
    fn handle(&self) -> *mut std::ffi::c_void {
        std::ptr::null_mut()
    }
    fn bind(&self) -> std::result::Result<(), String> {
        Ok(())
    }
    fn is_done(&self) -> std::result::Result<bool, String> {
        Ok(true)
    }
    fn spare(&self) -> Arc<dyn GpuRange> {
        unreachable!("these tests copy nothing")
    }
}

/// The peer's warm-up copy may be in flight before the local send is seen to complete.
#[test]
fn first_copies_are_here_when_theirs_have_come_not_when_ours_have_left() {
    let peer = PeerId(1);
    let flight = || Some(Flight { peer, count: 0, given: true, _memory: Vec::new() });
    for (dialled, then) in [(true, First::Done), (false, First::Answer)] {
        let mut transfers = Transfers::new(Lib::broken());
        transfers.queues = Some([Box::new(Idle), Box::new(Idle)]);
        transfers.peers.insert(peer, Peer { dialled, first: First::Comes, ..Peer::default() });
        transfers.leaving = flight();
        transfers.end_flights(&mut |_| {}).unwrap();
        assert!(transfers.leaving.is_none());
        assert_eq!(transfers.peers[&peer].first, First::Comes);
        transfers.coming = flight();
        transfers.end_flights(&mut |_| {}).unwrap();
        assert_eq!(transfers.peers[&peer].first, then);
    }
}

#[test]
fn a_connections_first_copies_come_once() {
    let told = [&SPARE.to_le_bytes()[..], &[0; 16 + 8], &FIRST.to_le_bytes(), &[0; 5]].concat();
    let mut its = Peer { invited: Some([Id([0; 128]); 2]), ..Peer::default() };
    assert_eq!(its.told(&Regions::default(), &told), Ok(()));
    assert_eq!(its.first, First::Comes);
    assert!(its.told(&Regions::default(), &told).is_err());
    assert!(Peer::default().told(&Regions::default(), &told).is_err(), "no communicator was offered");
}
