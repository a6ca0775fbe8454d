//! Tests with forged and out-of-sequence messages.

use super::*;
use crate::key::Token;

fn transport() -> OfiTransport {
    let choice = Choice { provider: Some("tcp".into()), ..Choice::default() };
    let config = Config { choice, ..Config::default() };
    OfiTransport::bind(([127, 0, 0, 1], 0).into(), Secret::new([3; 32]), config).unwrap()
}

/// Returns two connected transports and the first one's id for the connection.
fn pair() -> (OfiTransport, OfiTransport, PeerId) {
    let (mut a, mut b) = (transport(), transport());
    let to_b = a.connect(&b.address(), b"a").unwrap();
    let mut connected = false;
    while !connected {
        a.poll(&mut |event| connected |= matches!(event, Event::Connected { .. })).unwrap();
        b.poll(&mut |_| {}).unwrap();
    }
    (a, b, to_b)
}

/// Polls until `b` receives a message or its connection closes.
fn heard(a: &mut OfiTransport, b: &mut OfiTransport) -> Result<Vec<u8>> {
    let mut heard = None;
    while heard.is_none() {
        a.poll(&mut |_| {}).unwrap();
        b.poll(&mut |event| match event {
            Event::Message { payload, .. } => heard = Some(Ok(payload.to_vec())),
            Event::Closed { reason, .. } => heard = Some(Err(reason)),
            _ => {}
        })
        .unwrap();
    }
    heard.unwrap()
}

#[test]
fn a_message_without_the_token_is_not_heard_and_ends_nothing() {
    let (mut a, mut b, to_b) = pair();
    let token = a.peers.get_mut(to_b).unwrap().show(Token([0; 16]));
    a.send(to_b, b"forged").unwrap();
    let connection = a.peers.get_mut(to_b).unwrap();
    connection.show(token);
    connection.begin_anew();
    a.send(to_b, b"genuine").unwrap();
    assert_eq!(heard(&mut a, &mut b), Ok(b"genuine".to_vec()));
}

#[test]
fn a_message_out_of_turn_ends_its_connection() {
    for bend in [Connection::skip_a_window, Connection::return_too_much] {
        let (mut a, mut b, to_b) = pair();
        bend(a.peers.get_mut(to_b).unwrap());
        a.send(to_b, b"bent").unwrap();
        assert!(matches!(heard(&mut a, &mut b), Err(Error::Protocol(_))));
    }
}
