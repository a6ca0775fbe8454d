//! Decrypted messages between HTTP servers: arbitrary bytes either fail to decode, or decode to a message that
//! re-encodes to the same bytes.
#![no_main]

use distkv_codec::{decode, to_vec};
use distkv_model::vision::ImageFile;
use distkv_node::ModelListing;
use distkv_node::dispatch::work::{decode_frame, decode_message};
use distkv_node::peer::channel::ChannelKeys;
use distkv_node::peer::{CallError, PeerCall};
use distkv_server::{ApiCall, StoreReply};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let again = [
        decode_message(bytes).map(|it| to_vec(&it)),
        decode_frame(bytes).map(|it| to_vec(&it)),
        ModelListing::decode(bytes).map(|it| to_vec(&it)),
        decode::<PeerCall>(bytes).map(|it| to_vec(&it)),
        decode::<ApiCall>(bytes).map(|it| to_vec(&it)),
        decode::<Result<StoreReply, CallError>>(bytes).map(|it| to_vec(&it)),
        decode::<Result<Vec<Option<ImageFile>>, CallError>>(bytes).map(|it| to_vec(&it)),
    ];
    assert!(again.iter().flatten().all(|again| again == bytes));
    assert!(ChannelKeys::answer(bytes, &[0; 32]).is_none(), "a header without the key was accepted");
});
