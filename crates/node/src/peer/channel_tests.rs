use tokio::io::duplex;

use super::*;

const KEY: [u8; 32] = [7; 32];
const PATIENCE: Duration = Duration::from_secs(60);

/// Those of the opener and of the other end. `None` if that refuses the opener's `key`.
fn keys(key: [u8; 32], purpose: secure::Purpose) -> Option<[ChannelKeys; 2]> {
    let session = Session::connect(&Secret::new(key), purpose).unwrap();
    let (answering, header) = ChannelKeys::answer(BASE64.encode(session.output()).as_bytes(), &KEY)?;
    Some([ChannelKeys::finish(session, header.as_bytes())?.0, answering])
}

/// The other end of a channel, once the opener has sent `messages`, and `edit` has had their bytes.
async fn after(messages: &[&[u8]], edit: impl FnOnce(&mut Vec<u8>)) -> ChannelReceiver {
    let [opening, answering] = keys(KEY, secure::Purpose::Http).unwrap();
    let mut bytes = Vec::new();
    let (socket, mut wire) = duplex(4 << 20);
    let mut sender = ChannelSender { socket: Box::new(socket), sealer: opening.0 };
    for message in messages {
        sender.send(message, PATIENCE).await.unwrap();
    }
    drop(sender);
    wire.read_to_end(&mut bytes).await.unwrap();
    edit(&mut bytes);
    ChannelReceiver { socket: BufReader::new(Box::new(std::io::Cursor::new(bytes))), opener: answering.1 }
}

#[tokio::test]
async fn messages_of_any_size_arrive_whole_within_their_limit() {
    let messages = [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES].map(|size| vec![size as u8; size]);
    let mut receiver = after(&messages.each_ref().map(Vec::as_slice), |_| {}).await;
    for message in &messages[..4] {
        assert_eq!(receiver.receive(message.len(), PATIENCE).await.as_ref(), Ok(message));
    }
    assert!(matches!(receiver.receive(3 * CHUNK_BYTES - 1, PATIENCE).await, Err(Loss::Garbage(_))));
}

#[tokio::test]
async fn a_message_that_was_modified_or_replayed_is_garbage() {
    let is_garbage =
        async |mut receiver: ChannelReceiver| matches!(receiver.receive(9, PATIENCE).await, Err(Loss::Garbage(_)));
    let mut recorded = Vec::new();
    assert!(!is_garbage(after(&[b"first"], |bytes| recorded.clone_from(bytes)).await).await);
    assert!(is_garbage(after(&[], |bytes| bytes.clone_from(&recorded)).await).await);
    for byte in 1..recorded.len() {
        assert!(is_garbage(after(&[b"first"], |bytes| bytes[byte] ^= 1).await).await, "byte {byte}");
    }
}

#[test]
fn a_handshake_needs_the_key_and_is_of_no_use_for_the_fabric() {
    assert!(keys([8; 32], secure::Purpose::Http).is_none() && keys(KEY, secure::Purpose::Tcp).is_none());
    assert!(["", "?", "AAAA"].iter().all(|header| ChannelKeys::answer(header.as_bytes(), &KEY).is_none()));
}

#[tokio::test]
async fn the_hello_of_another_release_is_refused_with_the_reason() {
    let [opening, answering] = keys(KEY, secure::Purpose::Http).unwrap();
    let (near, far) = duplex(1 << 10);
    let (reader, writer) = tokio::io::split(near);
    let (mut sender, mut receiver) = opening.attach(BufReader::new(Box::new(reader)), Box::new(writer));
    sender.send(&[PROTOCOL.version + 1], PATIENCE).await.unwrap();
    assert!(answering.accept(far, |_| Ok(())).await.is_err());
    let reply = receiver.receive(MAX_HEAD_BYTES, PATIENCE).await.unwrap();
    assert!(str::from_utf8(&reply).unwrap().contains("run the same release"));
}
