//! Finds out whether the images of earlier turns can be decoded, before they are put into a prompt.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distkv_error::model::{ModelError, Result as ModelResult};
use distkv_kv::name::Salt;
use distkv_model::vision::{DECODING_BYTES, ImageFile};
use tokio::sync::Semaphore;

use crate::error::ApiError;
use crate::offload::blocking;

/// The number of files whose result is kept.
const REMEMBERED: usize = 1 << 16;

/// With the salt, the time of a reply does not show which images other clients have sent.
type Key = (Salt, [u8; 32]);

/// Agents resend their images in every request, so each is decoded only once.
pub struct VerifiedImages {
    results: Mutex<Results>,
    /// A file holds its [share](ImageFile::decoding_share) while it is decoded.
    memory: Arc<Semaphore>,
}

impl Default for VerifiedImages {
    fn default() -> Self {
        Self { results: Mutex::default(), memory: Semaphore::new(DECODING_BYTES).into() }
    }
}

#[derive(Default)]
struct Results {
    is_whole: HashMap<Key, bool>,
    /// The oldest first.
    order: VecDeque<Key>,
}

impl VerifiedImages {
    /// The outer error is the server's, and the inner one the image's.
    pub(super) async fn verify(&self, file: &ImageFile, salt: Salt) -> Result<ModelResult<()>, ApiError> {
        let key = (salt, *file.digest());
        let known = || {
            let damaged = || ModelError::Image("the file is damaged".into());
            self.results().is_whole.get(&key).map(|is_whole| is_whole.then_some(()).ok_or_else(damaged))
        };
        if let Some(result) = known() {
            return Ok(result);
        }
        let turn = self.memory.clone().acquire_many_owned(file.decoding_share() as u32).await;
        let file = file.clone();
        if let Some(result) = known() {
            return Ok(result);
        }
        let (result, _turn) = blocking(move || Ok((file.verify(), turn))).await?;
        let Results { is_whole, order } = &mut *self.results();
        order.extend(is_whole.insert(key, result.is_ok()).is_none().then_some(key));
        if order.len() > REMEMBERED {
            order.pop_front().map(|oldest| is_whole.remove(&oldest));
        }
        Ok(result)
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
