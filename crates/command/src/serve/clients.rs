//! HTTP server options for stored responses, TLS and chat templates.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context, anyhow};
use distkv_model::load::ModelFiles;
use distkv_support::Bytes;
use distkv_text::chat::ChatTemplate;
use serde_json::{Map, Value};

use crate::args::json_object;

#[derive(clap::Args, Clone, Debug)]
pub struct ClientOptions {
    /// Memory for recent responses, which `previous_response_id` refers to; 0 stores none.
    #[arg(
        long,
        env = "DISTKV_RESPONSE_STORE",
        value_name = "SIZE",
        default_value = "256MiB",
        help_heading = "Requests"
    )]
    pub response_store: Bytes,
    /// The most tokens that a choice may generate, whatever its request asks for.
    ///
    /// The node that receives a request applies it. On a node without a model, it applies to all models.
    #[arg(long, env = "DISTKV_MAX_OUTPUT_TOKENS", value_name = "N", help_heading = "Requests")]
    pub max_output_tokens: Option<NonZeroUsize>,
    /// TLS certificate chain (PEM); enables HTTPS. SIGHUP makes the node read it and its key again.
    #[arg(long, env = "DISTKV_TLS_CERT", value_name = "FILE", requires = "tls_key", help_heading = "Requests")]
    pub tls_cert: Option<PathBuf>,
    /// TLS private key (PEM) of --tls-cert.
    #[arg(long, env = "DISTKV_TLS_KEY", value_name = "FILE", requires = "tls_cert", help_heading = "Requests")]
    pub tls_key: Option<PathBuf>,
    /// Chat template that overrides the model's: a file path, or the template text.
    #[arg(long, env = "DISTKV_CHAT_TEMPLATE", value_name = "FILE", help_heading = "Requests")]
    pub chat_template: Option<String>,
    /// Accept a `chat_template` in requests. A template can exhaust memory, so enable this for trusted clients only.
    #[arg(long, env = "DISTKV_TRUST_REQUEST_CHAT_TEMPLATE", help_heading = "Requests")]
    pub trust_request_chat_template: bool,
    /// Default chat template variables, which requests can override, e.g. '{"enable_thinking": false}'.
    #[arg(long, env = "DISTKV_CHAT_TEMPLATE_KWARGS", value_name = "JSON", value_parser = json_object)]
    #[arg(alias = "default-chat-template-kwargs", help_heading = "Requests")]
    pub chat_template_kwargs: Option<Map<String, Value>>,
}

impl ClientOptions {
    pub fn has_template(&self) -> bool {
        self.chat_template.is_some()
    }

    /// The chat template to use, and its variables.
    pub fn template(&self, files: &ModelFiles) -> anyhow::Result<(Option<ChatTemplate>, Map<String, Value>)> {
        let variables = self.chat_template_kwargs.clone().unwrap_or_default();
        let Some(given) = &self.chat_template else { return Ok((files.chat.clone(), variables)) };
        // Jinja tags distinguish a template from a path.
        let text = match given.contains("{{") || given.contains("{%") {
            true => given.clone(),
            false => {
                distkv_support::text_file::read(given.as_ref()).with_context(|| format!("--chat-template {given}"))?
            }
        };
        let template = match (&files.chat, &files.tokenizer) {
            (Some(own), _) => own.replaced_by(&text),
            (None, Some(tokenizer)) => ChatTemplate::with_tokenizer(given, &text, tokenizer),
            (None, None) => return Err(anyhow!("--chat-template: the model has no tokenizer")),
        };
        Ok((Some(template.context("--chat-template")?), variables))
    }
}
