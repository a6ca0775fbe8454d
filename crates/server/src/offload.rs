//! The node's [offloading](distkv_node::offload), for work that fails with an error of the API.

use distkv_node::offload;
pub(crate) use distkv_node::offload::{ClientWatch, MAX_INLINE_BYTES, aside};

use crate::error::ApiError;

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    offload::blocking(|| Ok(work())).await?
}

pub(crate) async fn for_client<T: Send + 'static>(
    work: impl FnOnce(&ClientWatch) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    offload::for_client(|checkpoint| Ok(work(checkpoint))).await?
}
