//! The options that change an image, in the forms of transformers' and vLLM's keyword arguments.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::MAX_PIXELS;
use super::processor::{Filter, Processor, Sizing};
use crate::fields::ConfigFields;
use distkv_error::model::{ModelError, Result};

const PROCESSOR_KWARGS: &str = "mm_processor_kwargs";
const MEDIA_KWARGS: &str = "media_io_kwargs";
/// The object within the processor's arguments that applies only to images.
const NESTED: &str = "images_kwargs";
/// These are folded into the tower's weights when it is loaded.
const NORMALIZATION: [&str; 3] = ["do_normalize", "image_mean", "image_std"];
/// Switches with one supported value.
pub(super) const FIXED: [(&str, bool); 3] = [("do_resize", true), ("do_rescale", true), ("do_pan_and_scan", false)];

/// What one request changes in the processing of its images. Other nodes send it too, so no value is trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageOptions {
    min_pixels: Option<u32>,
    max_pixels: Option<u32>,
    longest_edge: Option<u32>,
    max_soft_tokens: Option<u32>,
    splits: Option<bool>,
    resample: Option<u32>,
    /// The color behind transparent pixels.
    pub(super) background: Option<[u8; 3]>,
}

impl ImageOptions {
    /// Reads `mm_processor_kwargs`. As in transformers, arguments for other processors and media are ignored.
    pub(super) fn with_processor_kwargs(self, kwargs: &Map<String, Value>, processor: &Processor) -> Result<Self> {
        let kwargs = Value::from(with_both_forms(flattened(kwargs.clone(), |_| true)));
        let fields = ConfigFields::new(PROCESSOR_KWARGS, &kwargs)?;
        if let Some(name) = differs_from_tower(&fields, processor)? {
            return Err(fields.error(name, "unsupported: a request cannot change this"));
        }
        let count =
            |fields: &ConfigFields<'_>, name| Ok::<_, ModelError>(fields.count(name, MAX_PIXELS)?.map(|n| n as u32));
        let options = Self {
            min_pixels: count(&fields, "min_pixels")?,
            max_pixels: count(&fields, "max_pixels")?,
            longest_edge: fields.object("size")?.map_or(Ok(None), |size| count(&size, "longest_edge"))?,
            max_soft_tokens: count(&fields, "max_soft_tokens")?,
            splits: fields.bool("do_image_splitting")?,
            resample: fields.count_or_zero("resample", MAX_PIXELS)?.map(|code| code as u32),
            ..self
        };
        options.apply(processor).map(|_| options)
    }

    /// Reads `media_io_kwargs`.
    pub fn with_media_kwargs(self, kwargs: &Map<String, Value>) -> Result<Self> {
        let kwargs = Value::from(kwargs.clone());
        let Some(image) = ConfigFields::new(MEDIA_KWARGS, &kwargs)?.object("image")? else { return Ok(self) };
        if image.string("image_mode")?.is_some_and(|mode| mode != "RGB") {
            return Err(image.error("image_mode", "only RGB is supported"));
        }
        let name = "rgba_background_color";
        let color = image.raw(name).map(|color| serde_json::from_value(color.clone())).transpose();
        let color = color.map_err(|_| image.error(name, "expected three integers from 0 to 255"))?;
        Ok(Self { background: color.or(self.background), ..self })
    }

    pub(super) fn apply(&self, processor: &Processor) -> Result<Processor> {
        let or = |given: Option<u32>, usual: usize| given.map_or(usual, |it| (it as usize).clamp(1, MAX_PIXELS));
        let sizing = match processor.sizing {
            Sizing::Tiles { longest, tile, splits } => {
                Sizing::Tiles { longest: or(self.longest_edge, longest), tile, splits: self.splits.unwrap_or(splits) }
            }
            Sizing::Area { min, max } => Sizing::Area { min: or(self.min_pixels, min), max: or(self.max_pixels, max) },
            Sizing::Square(side) => Sizing::Square(side),
            Sizing::Tokens(tokens) => Sizing::Tokens(or(self.max_soft_tokens, tokens)),
            Sizing::Within(side) => Sizing::Within(or(self.longest_edge, side)),
        };
        let filter = self.resample.map_or(Some(processor.filter), |code| Filter::of_pillow(code as usize));
        let filter = filter.ok_or_else(|| ModelError::field(PROCESSOR_KWARGS, "resample", "expected 1, 2 or 3"))?;
        Ok(Processor { sizing, filter, background: self.background.unwrap_or(processor.background), ..*processor })
    }
}

/// The first argument that asks for something other than what the loaded tower is limited to.
fn differs_from_tower(fields: &ConfigFields<'_>, processor: &Processor) -> Result<Option<&'static str>> {
    for (name, only) in FIXED {
        if fields.bool(name)? == Some(!only) {
            return Ok(Some(name));
        }
    }
    let is_not =
        |name, usual: [f32; 3]| fields.raw(name).is_some_and(|it| Deserialize::deserialize(it).ok() != Some(usual));
    let has_other = |object, entry, side: usize| fields.raw(object).is_some_and(|size| size[entry] != side);
    let is_normalized = (processor.mean, processor.deviation) != ([0.0; 3], [1.0; 3]);
    let differences = [
        ("image_mean", is_not("image_mean", processor.mean)),
        ("image_std", is_not("image_std", processor.deviation)),
        ("do_normalize", fields.bool("do_normalize")? == Some(!is_normalized)),
        ("rescale_factor", fields.positive("rescale_factor")?.is_some_and(|it| (255.0 * it - 1.0).abs() > 1e-4)),
        ("size", matches!(processor.sizing, Sizing::Square(side) if has_other("size", "width", side))),
        (
            "max_image_size",
            matches!(processor.sizing, Sizing::Tiles { tile, .. } if has_other("max_image_size", "longest_edge", tile)),
        ),
    ];
    Ok(differences.into_iter().find_map(|(name, differs)| differs.then_some(name)))
}

/// The nested arguments that `is_lifted` selects take the place of the others.
fn flattened(mut kwargs: Map<String, Value>, is_lifted: impl Fn(&str) -> bool) -> Map<String, Value> {
    if let Some(Value::Object(nested)) = kwargs.remove(NESTED) {
        kwargs.extend(nested.into_iter().filter(|(name, _)| is_lifted(name)));
    }
    kwargs
}

/// Qwen's limits have two forms, of which these take precedence.
fn with_both_forms(mut kwargs: Map<String, Value>) -> Map<String, Value> {
    for (name, edge) in [("min_pixels", "shortest_edge"), ("max_pixels", "longest_edge")] {
        let limit = kwargs.get("size").and_then(|size| size.get(edge)).cloned();
        if let Some(limit) = limit.filter(|_| kwargs.get(name).is_none_or(Value::is_null)) {
            kwargs.insert(name.into(), limit);
        }
    }
    kwargs
}

/// The arguments that change how a model with this `sizing` sees an image.
fn is_effective(name: &str, sizing: Option<Sizing>) -> bool {
    let own: &[&str] = match sizing {
        Some(Sizing::Tiles { .. }) => &["size", "do_image_splitting"],
        Some(Sizing::Area { .. }) => &["size", "min_pixels", "max_pixels"],
        Some(Sizing::Square(_)) => &[],
        // The tower itself normalizes the pixels.
        Some(Sizing::Tokens(_)) => return ["max_soft_tokens", "resample"].contains(&name),
        Some(Sizing::Within(_)) => &["size"],
        None => &["size", "do_image_splitting", "min_pixels", "max_pixels", "max_soft_tokens"],
    };
    own.contains(&name) || name == "resample" || NORMALIZATION.contains(&name)
}

/// Applies a node's `overrides` to the `settings` of the model's processor.
pub(super) fn override_settings(settings: &mut Map<String, Value>, overrides: Map<String, Value>) {
    for (name, value) in with_both_forms(flattened(overrides, |name| is_effective(name, None))) {
        match (settings.get_mut(&name), value) {
            (Some(Value::Object(size)), Value::Object(edges)) if name == "size" => size.extend(edges),
            (_, value) => _ = settings.insert(name, value),
        }
    }
}

/// The names in `overrides` that change nothing for this processor.
pub(super) fn without_effect(overrides: &Map<String, Value>, processor: &Processor) -> Vec<String> {
    let all = flattened(overrides.clone(), |_| true).into_iter();
    all.map(|(name, _)| name).filter(|name| !is_effective(name, Some(processor.sizing))).collect()
}
