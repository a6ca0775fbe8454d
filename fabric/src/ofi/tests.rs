//! Tests with forged and out-of-sequence messages.

use super::*;
use crate::key::Token;

fn transport() -> OfiTransport {
    let choice = Selection { provider: Some("tcp".into()), ..Selection::default() };
    let config = Config { selection: choice, ..Config::default() };
    OfiTransport::bind(([127, 0, 0, 1], 0).into(), Secret::new([3; 32]), config).unwrap()
}

/// Returns two connected transports and the first one's id for the connection.
fn pair() -> (OfiTransport, OfiTransport, PeerId) {
    let mut a = transport();
    let mut b = transport();
    let to_b = a.connect(&b.address(), b"a").unwrap();
    let mut connected = false;
    while !connected {
        a.poll(&mut |event| connected |= matches!(event, Event::Connected { .. })).unwrap();
        b.poll(&mut |_| {}).unwrap();
    }
    (a, b, to_b)
}

/// Polls until `b` receives a message or its connection closes.
fn receive_one(a: &mut OfiTransport, b: &mut OfiTransport) -> Result<Vec<u8>> {
    let mut received = None;
    while received.is_none() {
        a.poll(&mut |_| {}).unwrap();
        b.poll(&mut |event| match event {
            Event::Message { payload, .. } => received = Some(Ok(payload.to_vec())),
            Event::Closed { reason, .. } => received = Some(Err(reason)),
            _ => {}
        })
        .unwrap();
    }
    received.unwrap()
}

#[test]
fn message_with_wrong_token_is_ignored() {
    let (mut a, mut b, to_b) = pair();
    let token = a.connections.peers.get_mut(to_b).unwrap().replace_token(Token([0; 16]));
    a.send(to_b, b"forged").unwrap();
    let connection = a.connections.peers.get_mut(to_b).unwrap();
    connection.replace_token(token);
    connection.reset_sequence();
    a.send(to_b, b"genuine").unwrap();
    assert_eq!(receive_one(&mut a, &mut b), Ok(b"genuine".to_vec()));
}

#[test]
fn message_outside_the_window_closes_the_connection() {
    for corrupt in [Connection::skip_a_window, Connection::return_too_much] {
        let (mut a, mut b, to_b) = pair();
        corrupt(a.connections.peers.get_mut(to_b).unwrap());
        a.send(to_b, b"bent").unwrap();
        assert!(matches!(receive_one(&mut a, &mut b), Err(Error::Protocol(_))));
    }
}

#[test]
fn slingshot_and_efa_are_recognized_next_to_verbs_adapters() {
    let with = |devices: &[(&str, &str)]| {
        let sysfs = tempfile::tempdir().unwrap();
        for (name, driver) in devices {
            let device = sysfs.path().join("class").join(name).join("device");
            std::fs::create_dir_all(&device).unwrap();
            std::os::unix::fs::symlink(format!("../../bus/pci/drivers/{driver}"), device.join("driver")).unwrap();
        }
        Adapters::in_sysfs(sysfs.path())
    };
    let mlx5 = ("infiniband/mlx5_0", "mlx5_core");
    assert_eq!([with(&[]), with(&[mlx5])], [Adapters::None, Adapters::Rdma]);
    for other in [("infiniband/rdmap79s0", "efa"), ("cxi/cxi0", "cxi_ss1")] {
        assert_eq!(with(&[mlx5, other]), Adapters::OnlyLibfabric);
    }
}

/// The tcp provider of libfabric 1.17 crashes if a connection ends while it fetches a long message.
#[test]
fn an_endpoint_closes_while_a_long_message_arrives() {
    for polls in 0..24 {
        let (mut a, mut b, to_b) = pair();
        a.send(to_b, b"connects the endpoints").unwrap();
        receive_one(&mut a, &mut b).unwrap();
        a.send(to_b, &vec![7; MAX_SEND]).unwrap();
        let mut arrived = 0;
        for _ in 0..polls {
            a.poll(&mut |_| {}).unwrap();
            b.poll(&mut |event| arrived += usize::from(matches!(event, Event::Message { .. }))).unwrap();
        }
        assert!(polls > 1 || arrived == 0, "the message must exceed the flow-control window");
        drop(b);
        assert!(std::iter::repeat_with(|| is_closed(&mut a)).any(|closed| closed));
    }
}

fn is_closed(transport: &mut OfiTransport) -> bool {
    let mut closed = false;
    transport.poll(&mut |event| closed |= matches!(event, Event::Closed { .. })).unwrap();
    closed
}
