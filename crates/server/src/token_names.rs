//! How tokens are displayed in logprobs.

use distkv_node::TextModel;
use distkv_node::policy::RequestPolicy;

use super::error::ApiError;
use super::fields::Fields;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenNames {
    /// The token's text; a partial UTF-8 character is shown as `bytes:\xNN`, as OpenAI does.
    Text,
    /// `token_id:17`, which is unambiguous.
    Ids,
}

impl TokenNames {
    pub(super) fn read(fields: &Fields, policy: RequestPolicy) -> Result<Self, ApiError> {
        let as_ids = fields.bool("return_tokens_as_token_ids")?.unwrap_or(policy.names_tokens_by_id);
        Ok(if as_ids { Self::Ids } else { Self::Text })
    }

    pub(super) fn name(self, text: &dyn TextModel, id: u32) -> String {
        if self == Self::Ids {
            return format!("token_id:{id}");
        }
        match String::from_utf8(text.token_bytes(id)) {
            Ok(text) => text,
            Err(error) => {
                error.as_bytes().iter().fold("bytes:".to_owned(), |name, byte| name + &format!("\\x{byte:02x}"))
            }
        }
    }
}
