//! The options that select a model's vision tower.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use distkv_model::hub;
use distkv_model::load::ModelFiles;
use distkv_model::vision::{self, ImageOptions, Vision};

use super::json_object;
use super::model::ModelArg;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct TowerOptions {
    /// Do not load the model's vision tower, and take no images.
    #[arg(long, env = "DISTKV_LANGUAGE_MODEL_ONLY", help_heading = "Images")]
    language_model_only: bool,
    /// The vision tower of a GGUF model [default: the one in its directory or repository].
    #[arg(long, env = "DISTKV_MMPROJ", value_name = "FILE", help_heading = "Images")]
    mmproj: Option<PathBuf>,
    /// Overrides fields of the model's preprocessor_config.json, e.g. '{"max_pixels": 1048576}'.
    #[arg(long, env = "DISTKV_MM_PROCESSOR_KWARGS", value_name = "JSON", help_heading = "Images")]
    mm_processor_kwargs: Option<String>,
    /// Sets the color behind transparent pixels, e.g. '{"image": {"rgba_background_color": [0, 0, 0]}}' [default: white].
    #[arg(long, env = "DISTKV_MEDIA_IO_KWARGS", value_name = "JSON", help_heading = "Images", hide_short_help = true)]
    media_io_kwargs: Option<String>,
}

impl TowerOptions {
    /// Opens the model with its tower. A tower that cannot be opened is left out with a warning, unless `--mmproj` names it.
    pub fn open(&self, model: &ModelArg) -> anyhow::Result<ModelFiles> {
        let mut files = model.open()?;
        if self.language_model_only || files.embedding.is_some() {
            return Ok(files);
        }
        match self.open_tower(model, &files) {
            Ok(None) if self.mm_processor_kwargs.is_some() || self.media_io_kwargs.is_some() => {
                tracing::warn!("--mm-processor-kwargs and --media-io-kwargs have no effect: the model takes no images");
            }
            Ok(tower) => files.vision = tower.map(|tower| Arc::new(tower.with_background(self.media_options()))),
            Err(error) if self.mmproj.is_some() => return Err(error.context("--mmproj")),
            Err(error) => {
                tracing::warn!("the model takes no images: {error:#}; --language-model-only silences this warning")
            }
        }
        Ok(files)
    }

    fn open_tower(&self, model: &ModelArg, files: &ModelFiles) -> anyhow::Result<Option<Vision>> {
        let overrides = self.mm_processor_kwargs.as_deref().map(json_object).transpose();
        let overrides = overrides.map_err(anyhow::Error::msg).context("--mm-processor-kwargs")?.unwrap_or_default();
        let mmproj = match (&self.mmproj, model.hub_model()?) {
            (None, Some(name)) if !files.path.is_dir() => hub::locate_mmproj(&name)?,
            (None, None) if !files.path.is_dir() => {
                let entries = model.path().and_then(|directory| directory.read_dir().ok()).into_iter().flatten();
                vision::preferred_mmproj(entries.flatten().map(|entry| entry.path()))
            }
            (given, _) => given.clone(),
        };
        let tower = vision::open(files, mmproj.as_deref(), overrides.clone())?;
        for name in tower.iter().flat_map(|tower| tower.without_effect(&overrides)) {
            tracing::warn!("--mm-processor-kwargs: `{name}` has no effect with this model");
        }
        Ok(tower)
    }

    /// An invalid value is only a warning, because command lines that have one must keep starting.
    fn media_options(&self) -> ImageOptions {
        let Some(text) = &self.media_io_kwargs else { return ImageOptions::default() };
        let read =
            || anyhow::Ok(ImageOptions::default().with_media_kwargs(&json_object(text).map_err(anyhow::Error::msg)?)?);
        match read() {
            Ok(options) if options != ImageOptions::default() => return options,
            Ok(_) => tracing::warn!("--media-io-kwargs has no effect: only `image.rgba_background_color` is read"),
            Err(error) => tracing::warn!("--media-io-kwargs has no effect: {error}"),
        }
        ImageOptions::default()
    }
}
