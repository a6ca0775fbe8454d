//! The options that select a model's vision tower.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use distkv_hub as hub;
use distkv_model::load::ModelFiles;
use distkv_model::vision::{self, ImageLayout, ImageOptions, Vision};
use serde_json::{Map, Value};

use super::json_object;
use super::model::ModelArg;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct TowerOptions {
    /// Do not load the model's vision tower, and take no images.
    #[arg(long, env = "DISTKV_LANGUAGE_MODEL_ONLY", help_heading = "Images")]
    language_model_only: bool,
    /// The vision tower of a GGUF model [default: the one in its directory or repository].
    ///
    /// There is no default if MODEL names the .gguf file itself.
    #[arg(long, env = "DISTKV_MMPROJ", value_name = "FILE", help_heading = "Images")]
    mmproj: Option<PathBuf>,
    /// Overrides fields of the model's preprocessor_config.json, e.g. '{"max_pixels": 1048576}'.
    ///
    /// `resample` may be 1 (Lanczos), 2 (bilinear) or 3 (bicubic). A request can override the same fields, except
    /// `image_mean`, `image_std` and `do_normalize`.
    #[arg(long, env = "DISTKV_MM_PROCESSOR_KWARGS", value_name = "JSON", help_heading = "Images")]
    mm_processor_kwargs: Option<String>,
    /// Sets the color behind transparent pixels, e.g. '{"image": {"rgba_background_color": [0, 0, 0]}}' [default: white].
    #[arg(long, env = "DISTKV_MEDIA_IO_KWARGS", value_name = "JSON", help_heading = "Images", hide_short_help = true)]
    media_io_kwargs: Option<String>,
}

impl TowerOptions {
    /// Opens the model with its tower. A tower that cannot be opened is left out with a warning, unless `--mmproj` names it.
    pub fn open(&self, model: &ModelArg) -> anyhow::Result<ModelFiles> {
        let media = self.media_options().context("--media-io-kwargs")?;
        let mut files = model.open()?;
        if self.language_model_only || files.embedding.is_some() {
            return Ok(files);
        }
        let has = |field: &&str| files.multimodal_config.as_ref().is_some_and(|config| !config[*field].is_null());
        if ["audio_config", "audio_tokenizer_config"].iter().any(has) {
            tracing::info!("the model takes no audio: DistKV does not load audio encoders");
        }
        match self.open_tower(model, &files) {
            Ok(None) if self.mm_processor_kwargs.is_some() || self.media_io_kwargs.is_some() => {
                tracing::warn!("--mm-processor-kwargs and --media-io-kwargs have no effect: the model takes no images");
            }
            Ok(tower) => {
                if self.media_io_kwargs.is_some() && media == ImageOptions::default() {
                    tracing::warn!("--media-io-kwargs has no effect: only `image.rgba_background_color` is read");
                }
                files.vision = tower.map(|tower| Arc::new(tower.with_background(media)));
            }
            Err(error) if self.mmproj.is_some() => return Err(error.context("--mmproj")),
            Err(error) => {
                tracing::warn!("the model takes no images: {error:#}; --language-model-only silences this warning")
            }
        }
        Ok(files)
    }

    /// How the model will take images, from the [preview](ModelArg::preview) of its `files`. If its tower cannot be
    /// read, it takes none, and [`open`](Self::open) reports why.
    pub fn preview(&self, model: &ModelArg, files: &ModelFiles) -> Option<ImageLayout> {
        if self.language_model_only || files.embedding.is_some() {
            return None;
        }
        let read = |mmproj: Option<&Path>| Ok(vision::read_layout(files, mmproj, self.overrides()?)?);
        let layout = match model.hub_model().ok()?.filter(|_| self.mmproj.is_none() && !files.path.is_dir()) {
            Some(name) => hub::preview_mmproj(&name, read),
            None => read(self.local_mmproj(model, files).as_deref()),
        };
        Some(layout.ok()??.with_background(self.media_options().ok()?))
    }

    /// Fails if `--mmproj` names no file.
    pub fn check(&self) -> anyhow::Result<()> {
        let Some(path) = self.mmproj.as_ref().filter(|_| !self.language_model_only) else { return Ok(()) };
        path.metadata().map(drop).with_context(|| format!("--mmproj {}", path.display()))
    }

    fn overrides(&self) -> anyhow::Result<Map<String, Value>> {
        let overrides = self.mm_processor_kwargs.as_deref().map(json_object).transpose();
        Ok(overrides.map_err(anyhow::Error::msg).context("--mm-processor-kwargs")?.unwrap_or_default())
    }

    /// The file that the option names, or else the one in a GGUF model's directory.
    fn local_mmproj(&self, model: &ModelArg, files: &ModelFiles) -> Option<PathBuf> {
        self.mmproj.clone().or_else(|| {
            let entries = model.path().filter(|_| !files.path.is_dir())?.read_dir().ok()?;
            vision::preferred_mmproj(entries.flatten().map(|entry| entry.path()))
        })
    }

    fn open_tower(&self, model: &ModelArg, files: &ModelFiles) -> anyhow::Result<Option<Vision>> {
        let overrides = self.overrides()?;
        let mmproj = match model.hub_model()?.filter(|_| self.mmproj.is_none() && !files.path.is_dir()) {
            Some(name) => hub::locate_mmproj(&name)?,
            None => self.local_mmproj(model, files),
        };
        let tower = vision::open(files, mmproj.as_deref(), overrides.clone())?;
        for name in tower.iter().flat_map(|tower| tower.without_effect(&overrides)) {
            tracing::warn!("--mm-processor-kwargs: `{name}` has no effect with this model");
        }
        Ok(tower)
    }

    fn media_options(&self) -> anyhow::Result<ImageOptions> {
        let Some(text) = &self.media_io_kwargs else { return Ok(ImageOptions::default()) };
        Ok(ImageOptions::default().with_media_kwargs(&json_object(text).map_err(anyhow::Error::msg)?)?)
    }
}
