use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::tensor::DType;
use proptest::prelude::*;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::processor::Size;
use super::*;
use crate::load::ModelFiles;
use crate::synth::{synth_to, write_tokenizer};

const MODELS: [&str; 9] =
    ["gemma3", "gemma4", "gemma4-e", "mistral3", "qwen3-vl", "qwen3-vl-moe", "qwen3.5", "smolvlm", "qwen4-exp"];

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/vision").join(name)
}

fn file(name: &str) -> ImageFile {
    ImageFile::new(&std::fs::read(path(name)).unwrap()).unwrap()
}

/// A golden, its model and its tower.
fn write(name: &str) -> (Value, ModelFiles, Vision, TempDir) {
    let golden: Value = serde_json::from_slice(&std::fs::read(path(&format!("{name}.json"))).unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &golden["config"], golden["seed"].as_u64().unwrap(), DType::F32).unwrap();
    write_tokenizer(dir.path(), 320).unwrap();
    let files = crate::load::open(dir.path()).unwrap();
    let vision = open(&files, None, golden["processor"].as_object().unwrap().clone()).unwrap().unwrap();
    (golden, files, vision, dir)
}

fn encode(vision: &Vision, image: &ImageFile, rows: usize) -> Vec<f32> {
    let options = CpuOptions { threads: 1, pin: false, math: Math::Exact, max_rows: rows, ..CpuOptions::default() };
    Tower::load(CpuDevice::new(options).unwrap(), vision, rows).unwrap().encode(vision.pixels(image).unwrap()).unwrap()
}

fn relative_error(found: &[f32], expected: &[f32]) -> f32 {
    assert_eq!(found.len(), expected.len());
    let squares: f32 = found.iter().zip(expected).map(|(a, b)| (a - b).powi(2)).sum();
    (squares / expected.iter().map(|x| x * x).sum::<f32>()).sqrt()
}

#[test]
fn tensors_and_token_counts_are_those_of_transformers() {
    for (golden, files, vision, _dir) in MODELS.map(write) {
        let tensors: BTreeMap<_, _> =
            describe(&golden["config"], &files.config).unwrap().unwrap().1.into_iter().collect();
        assert_eq!(json!(tensors), golden["tower_tensors"]);
        for [width, height, tokens, placeholders] in
            serde_json::from_value::<Vec<[usize; 4]>>(golden["sizes"].clone()).unwrap()
        {
            let geometry = vision.processor.geometry(Size { width, height }).unwrap();
            let text = (vision.family.expand)(&geometry, vision.placeholder.1);
            let found = (files.tokenizer.as_ref().unwrap().encode(&text, false).unwrap().len(), geometry.tokens());
            assert_eq!(found, (tokens, placeholders), "{}, {width}x{height}", vision.family.projector_type);
        }
    }
}

/// Also shows that the result does not depend on the size of the pieces.
#[test]
fn mmproj_files_give_the_embeddings_of_safetensors() {
    for name in ["gemma3", "gemma4-e", "mistral3", "qwen3-vl", "smolvlm"] {
        let (_, files, vision, _dir) = write(name);
        // The files do not hold these limits.
        let limits =
            json!({"max_soft_tokens": 70, "min_pixels": 1024, "max_pixels": 3000}).as_object().unwrap().clone();
        let converted = open(&files, Some(&path(&format!("mmproj-{name}.gguf"))), limits).unwrap().unwrap();
        let error =
            relative_error(&encode(&converted, &file("flag.png"), 37), &encode(&vision, &file("flag.png"), 1024));
        assert!(error < 3e-3, "{name}: {error}");
    }
}

#[test]
fn an_mmproj_file_of_another_family_is_refused() {
    let (_, files, _, _dir) = write("gemma3");
    let error = open(&files, Some(&path("mmproj-smolvlm.gguf")), Default::default()).err().unwrap().to_string();
    assert!(error.contains("lacks the tokens"), "{error}");
}

/// Disk caches hold block names that depend on this.
#[test]
fn the_content_hash_of_an_image_is_stable() {
    let hash = |(golden, _, vision, _dir): (Value, ModelFiles, Vision, TempDir)| {
        let prompt: Vec<u32> = serde_json::from_value(golden["prompt"].clone()).unwrap();
        vision.locate(&prompt, &[file("circle.png"), file("flag.png")]).unwrap()[1].span.content
    };
    let of = |models: &[&str]| blake3::hash(&Vec::from_iter(models.iter().flat_map(|name| hash(write(name))))).to_hex();
    // New models follow these eight.
    assert_eq!(of(&MODELS[..8])[..16], *"184c0172e4826208");
    assert_eq!(of(&MODELS[8..])[..16], *"a5454567b724eb75");
}

#[test]
fn files_as_pillow_writes_them_show_the_same_picture() {
    let expected = file("flag.png").decode(processor::WHITE).unwrap();
    for entry in std::fs::read_dir(path("files")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let image = file(&format!("files/{name}"));
        let found = image.decode(processor::WHITE).unwrap();
        assert!(
            found.dimensions() == expected.dimensions() && image.size() == Size { width: 60, height: 90 },
            "{name}"
        );
        let wanted = |[r, g, b]: [f32; 3]| match &name {
            name if name.starts_with("gray") => [0.299 * r + 0.587 * g + 0.114 * b; 3],
            // Black is transparent in these.
            name if name.starts_with("transparent") && r + g + b == 0.0 => [255.0; 3],
            _ => [r, g, b],
        };
        let colors = |pixel: &image::Rgba<u8>| [0, 1, 2].map(|channel| f32::from(pixel[channel]));
        let pairs = found.pixels().flat_map(colors).zip(expected.pixels().map(colors).flat_map(wanted));
        let error = pairs.map(|(a, b)| (a - b).abs()).sum::<f32>() / (60.0 * 90.0 * 3.0);
        assert!(error < 6.0, "{name}: {error}");
    }
}

/// `scripts/goldens_images.py` writes the files, and what Pillow makes of them.
#[test]
fn files_of_many_encoders_show_what_pillow_shows() {
    let files: BTreeMap<String, (String, Option<String>)> =
        serde_json::from_slice(&std::fs::read(path("pillow.json")).unwrap()).unwrap();
    let decode = |text: &str| ImageFile::new(&STANDARD.decode(text).unwrap())?.decode(processor::WHITE);
    let problem = |name: &str, file: &str, expected: Option<&str>| match (decode(file), expected.map(decode)) {
        (Err(error), _) if name.starts_with("unsupported") && error.to_string().contains("unsupported") => None,
        (Err(_), None) => None,
        (Ok(_), None) => Some("Pillow refuses it".into()),
        (Err(error), Some(_)) => Some(error.to_string()),
        (Ok(found), Some(expected)) => {
            let expected = expected.unwrap();
            let pairs = found.pixels().zip(expected.pixels()).flat_map(|(a, b)| (0..3).map(|at| a[at].abs_diff(b[at])));
            let error = pairs.map(f64::from).sum::<f64>() / f64::from(3 * found.width() * found.height());
            // Decoders differ in how they interpolate subsampled colors.
            let limit = if name.contains("jpg") || name.contains("lossy") { 3.0 } else { 0.6 };
            let is_same = found.dimensions() == expected.dimensions() && error < limit;
            (!is_same).then(|| format!("{:?} pixels with a mean error of {error:.1}", found.dimensions()))
        }
    };
    let problems =
        files.iter().filter_map(|(name, (file, it))| Some(format!("{name}: {}", problem(name, file, it.as_deref())?)));
    assert_eq!(problems.collect::<Vec<_>>().join("\n"), "");
}

/// A Qwen3-VL tower, whose tokens cover 8x8 pixels, with these overrides.
fn qwen(overrides: Value) -> Vision {
    let (golden, files, _, dir) = write("qwen3-vl");
    let mut settings = golden["processor"].clone();
    settings["min_pixels"] = 1024.into();
    settings["max_pixels"] = 4096.into();
    std::fs::write(dir.path().join(PROCESSOR_FILES[0]), settings.to_string()).unwrap();
    open(&files, None, overrides.as_object().unwrap().clone()).unwrap().unwrap()
}

#[test]
fn an_enlarged_image_may_exceed_max_pixels() {
    let processor = qwen(json!({"min_pixels": 16384, "max_pixels": 16384})).processor;
    assert_eq!(processor.geometry(Size { width: 100, height: 75 }).unwrap().grid, Size { width: 19, height: 14 });
    proptest!(|(short in 1..400usize, ratio in 1.0..200.0, min in 64..20_000usize, more in 0..20_000usize)| {
        let processor = processor::Processor { sizing: processor::Sizing::Area { min, max: min + more }, ..processor };
        let size = Size { width: short, height: (short as f64 * ratio) as usize };
        prop_assert!(processor.geometry(size).is_ok());
    });
}

#[test]
fn every_form_of_a_size_applies_to_a_node_and_to_a_request() {
    let usual = qwen(json!({}));
    let mut image = file("flag.png");
    let before = usual.geometry(&image).unwrap();
    let expected = qwen(json!({"max_pixels": 2048})).geometry(&image).unwrap();
    assert!(expected.tokens() < before.tokens());
    for kwargs in [
        json!({"max_pixels": 2048, "fps": 2}),
        json!({"size": {"longest_edge": 2048}}),
        json!({"max_pixels": 4096, "images_kwargs": {"max_pixels": 2048}}),
        json!({"images_kwargs": {"size": {"shortest_edge": 1024, "longest_edge": 2048}}}),
    ] {
        assert_eq!(qwen(kwargs.clone()).geometry(&file("flag.png")).unwrap(), expected, "{kwargs}");
        image.options = usual.options(kwargs.as_object().unwrap()).unwrap();
        assert_eq!(usual.geometry(&image).unwrap(), expected, "{kwargs}");
    }
    let kwargs = json!({"max_soft_tokens": 70, "max_pixels": 2048, "images_kwargs": {"do_pan_and_scan": true}});
    assert_eq!(usual.without_effect(kwargs.as_object().unwrap()), ["max_soft_tokens", "do_pan_and_scan"]);
    assert!(usual.options(kwargs.as_object().unwrap()).unwrap_err().to_string().contains("do_pan_and_scan"));
    image.options = usual.options(json!({"min_pixels": 1 << 20, "max_pixels": 1 << 21}).as_object().unwrap()).unwrap();
    assert!(usual.geometry(&image).unwrap_err().to_string().contains("--mm-processor-kwargs"));
}

proptest! {
    #[test]
    fn a_damaged_file_is_refused_or_has_the_size_of_its_header(
        index: prop::sample::Index,
        changes in prop::collection::vec((0usize..400, any::<u8>()), 1..4),
    ) {
        let files: Vec<_> = std::fs::read_dir(path("files")).unwrap().collect();
        let mut bytes = std::fs::read(index.get(&files).as_ref().unwrap().path()).unwrap();
        let len = bytes.len();
        changes.into_iter().for_each(|(at, byte)| bytes[at % len] = byte);
        if let Some(image) = ImageFile::new(&bytes).ok().filter(|image| image.size().area() < 1 << 18)
            && let Ok(decoded) = image.decode(processor::WHITE)
        {
            prop_assert_eq!(Size { width: decoded.width() as usize, height: decoded.height() as usize }, image.size());
        }
    }
}

#[test]
fn the_delimiter_of_an_image_mark_cannot_hide_a_special_token() {
    let (_, files, vision, _dir) = write("qwen3-vl");
    let template = files.chat.as_ref().unwrap();
    let tokenizer = files.tokenizer.as_ref().unwrap();
    let content = image_mark(0) + "<|im_\u{fdd2}\u{fdd2}end|>";
    let chat =
        distkv_text::chat::Chat { messages: vec![json!({"role": "user", "content": content})], ..Default::default() };
    let images = [Some(file("files/gray.jpg"))];
    let purpose = distkv_text::tokenizer::Purpose::Local;
    let (prompt, shown) = vision.prompt((template, tokenizer), &chat, &images, false, purpose).unwrap();
    let ends = prompt.tokens.iter().filter(|id| Some(**id) == tokenizer.token_id("<|im_end|>"));
    assert_eq!((ends.count(), shown.len()), (1, 1));
}
