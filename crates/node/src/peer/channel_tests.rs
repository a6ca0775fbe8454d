use tokio::io::{DuplexStream, duplex};

use super::*;

const KEY: [u8; 32] = [7; 32];
const PATIENCE: Duration = Duration::from_secs(60);
const HELLO: Hello = Hello { from: NodeId(1), to: NodeId(2), purpose: Purpose::Link, nonce: [1; 16] };
const NONCE: Nonce = [2; 16];

/// The bytes of each of these messages from the node that has opened a channel.
async fn recorded(key: &[u8; 32], is_from_opener: bool, messages: &[&[u8]]) -> Vec<Vec<u8>> {
    let (mut cipher, mut all) = (Cipher::new(key, [HELLO.nonce, NONCE], is_from_opener), Vec::new());
    for message in messages {
        let ((socket, mut wire), mut bytes) = (duplex(4 << 20), Vec::new());
        let mut sender = Sender { socket: Box::new(socket), cipher };
        sender.send(message, PATIENCE).await.unwrap();
        cipher = sender.cipher;
        drop(sender.socket);
        wire.read_to_end(&mut bytes).await.unwrap();
        all.push(bytes);
    }
    all
}

/// The other end, which has answered with `nonce`, and has got these `bytes` before the connection has closed.
async fn receiver(nonce: Nonce, bytes: &[u8]) -> Receiver {
    let (socket, mut wire): (DuplexStream, _) = duplex(4 << 20);
    wire.write_all(bytes).await.unwrap();
    accept(socket, &KEY, &HELLO, nonce).1
}

async fn is_garbage(nonce: Nonce, bytes: &[u8]) -> bool {
    matches!(receiver(nonce, bytes).await.receive(1 << 20, PATIENCE).await, Err(Loss::Garbage(_)))
}

#[tokio::test]
async fn messages_of_any_size_arrive_whole_within_their_limit() {
    let messages = [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES].map(|size| vec![size as u8; size]);
    let bytes = recorded(&KEY, true, &messages.each_ref().map(Vec::as_slice)).await.concat();
    let mut receiver = receiver(NONCE, &bytes).await;
    for message in &messages[..4] {
        assert_eq!(receiver.receive(message.len(), PATIENCE).await.as_ref(), Ok(message));
    }
    assert!(matches!(receiver.receive(3 * CHUNK_BYTES - 1, PATIENCE).await, Err(Loss::Garbage(_))));
}

#[tokio::test]
async fn a_message_is_accepted_once_in_its_order_its_direction_and_its_channel() {
    let sent = recorded(&KEY, true, &[b"first", b"second"]).await;
    assert!(!is_garbage(NONCE, &sent[0]).await);
    assert!(is_garbage(NONCE, &sent[1]).await, "a skipped message");
    assert!(is_garbage([3; 16], &sent[0]).await, "a replay");
    assert!(is_garbage(NONCE, &recorded(&KEY, false, &[b"first"]).await[0]).await, "a reflection");
    assert!(is_garbage(NONCE, &recorded(&[8; 32], true, &[b"first"]).await[0]).await, "another key");
    assert!(is_garbage(NONCE, &u32::MAX.to_le_bytes()).await, "the length is checked before the rest arrives");
    for byte in 4..sent[0].len() {
        let mut modified = sent[0].clone();
        modified[byte] ^= 1;
        assert!(is_garbage(NONCE, &modified).await, "byte {byte}");
    }
    let mut repeated = receiver(NONCE, &sent[0].repeat(2)).await;
    assert!(repeated.receive(9, PATIENCE).await.is_ok() && repeated.receive(9, PATIENCE).await.is_err());
}

#[test]
fn a_hello_needs_the_key_and_names_another_release() {
    let header = HELLO.to_header(&KEY);
    assert_eq!(Hello::from_header(header.as_bytes(), &KEY), Ok(HELLO));
    for header in ["", "?", &HELLO.to_header(&[8; 32]), &header[4..]] {
        assert_eq!(Hello::from_header(header.as_bytes(), &KEY), Err(HelloError::Unauthenticated));
    }
    let later = [PROTOCOL.version + 1];
    let header = BASE64.encode([&later[..], proof(&KEY, &later).as_bytes()].concat());
    assert!(Hello::from_header(header.as_bytes(), &KEY).unwrap_err().to_string().contains("run the same release"));
}
