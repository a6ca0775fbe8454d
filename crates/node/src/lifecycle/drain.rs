//! Ends a node's requests before it exits.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use distkv_command::serve::ServeOptions;
use tokio::time::timeout;

use crate::Node;

/// Fraction of `--drain-seconds` for in-flight requests to finish; the rest is for migrating lent rBlocks.
const REQUEST_DRAIN_FRACTION: f64 = 0.8;
/// How long a client has to read the error of a request that was cut off.
const CUT_OFF_GRACE: Duration = Duration::from_secs(2);

/// How long the requests of a node that drains may still run.
pub fn request_drain_limit(options: &ServeOptions) -> Duration {
    options.drain_limit().mul_f64(REQUEST_DRAIN_FRACTION)
}

impl Node {
    /// Takes no more requests, waits for the running ones, hands over its updates, and then lets its server `close`. Requests
    /// that outlast the `limit` are cut off. Returns `None` if the server has not closed soon after that.
    pub async fn finish_requests<T>(self: &Arc<Self>, limit: Duration, close: impl Future<Output = T>) -> Option<T> {
        self.drain();
        let mut closed = pin!(async {
            self.activity.idle().await;
            self.hand_over_updates().await;
            close.await
        });
        if let Ok(result) = timeout(limit, &mut closed).await {
            return Some(result);
        }
        tracing::warn!(running = self.running(), "drain timed out; cutting off the running requests");
        self.activity.stop();
        timeout(CUT_OFF_GRACE, closed).await.ok()
    }
}
