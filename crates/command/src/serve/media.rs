//! The options that say where images may come from.

#[derive(Clone, Debug, Default, clap::Args)]
pub struct MediaOptions {
    /// Hosts from which requests may load images by http(s) URL, also after a redirect [default: none].
    #[arg(long, env = "DISTKV_ALLOWED_MEDIA_DOMAINS", value_name = "HOST", help_heading = "Images")]
    #[arg(num_args = 1.., value_delimiter = ',')]
    pub allowed_media_domains: Vec<String>,
    /// Directory from which requests may load images by file:// URL [default: none].
    #[arg(long, env = "DISTKV_ALLOWED_LOCAL_MEDIA_PATH", value_name = "DIR", help_heading = "Images")]
    pub allowed_local_media_path: Option<String>,
}
