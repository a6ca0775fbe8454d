//! Encoders against sentence-transformers, with the files that it saves.

mod files;
mod golden;
mod software_gpu;

use distkv_compute::device::cpu::{CpuOptions, Isa};
use distkv_model::encoder::{Input, Limits};

use golden::{LIMITS, cases, on_cpu, seeded};

#[test]
fn every_family_and_head_matches_sentence_transformers_with_every_instruction_set() {
    for (name, case) in cases("seeded.json") {
        let files = case.open().unwrap();
        for isa in [Isa::Avx512, Isa::Avx2, Isa::Portable].into_iter().filter(|isa| isa.available()) {
            let mut encoder =
                on_cpu(&files, LIMITS, CpuOptions { isa: Some(isa), threads: 2, ..CpuOptions::default() });
            let error = case.relative_error(&case.compute(&files, &mut encoder, case.texts.len()));
            println!("{name}, {isa:?}: {error:e}");
            assert!(error < 2e-5);
        }
    }
}

#[test]
fn an_input_gets_the_same_bits_in_any_batch_with_any_threads_and_in_pieces() {
    for name in ["bert", "mpnet", "modernbert", "gemma3_text-classifier"] {
        let case = seeded(name);
        let files = case.open().unwrap();
        let [mut one, mut three] =
            [1, 3].map(|threads| on_cpu(&files, LIMITS, CpuOptions { threads, ..CpuOptions::default() }));
        let inputs = case.inputs(&files);
        let alone: Vec<_> = inputs.chunks(1).flat_map(|input| one.encode(input).unwrap()).collect();
        assert_eq!(three.encode(&inputs).unwrap(), alone, "{name}");
        three.start(&inputs).unwrap();
        let pieces: Vec<_> = (0..files.config.layers).map(|_| three.advance(1).unwrap()).collect();
        assert_eq!(pieces.into_iter().flatten().collect::<Vec<_>>(), [alone], "{name}");
    }
}

#[test]
fn a_batch_beyond_the_limits_is_refused_and_the_encoder_stays_usable() {
    let case = seeded("roberta");
    let files = case.open().unwrap();
    let mut encoder = on_cpu(&files, Limits { rows: 200, inputs: 2 }, CpuOptions::default());
    let input = |token: u32, len: usize| Input { tokens: vec![token; len], ..Input::default() };
    for (batch, expected) in [
        (vec![], "0 inputs"),
        (vec![input(5, 1); 3], "3 inputs"),
        (vec![input(5, 101); 2], "202 tokens"),
        (vec![input(5, 1), input(5, 0)], "empty"),
        (vec![input(64, 1)], "token id 64"),
        // Two of the 160 positions come before the first token's.
        (vec![input(5, 159)], "limit is 158"),
    ] {
        let error = encoder.encode(&batch).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert!(encoder.encode(&[input(5, 158)]).unwrap()[0].iter().all(|x| x.is_finite()));
    assert!(case.relative_error(&case.compute(&files, &mut encoder, 2)) < 2e-5);
}

mod long {
    use super::*;

    /// Downloads the models, which have 1.2 GB.
    #[test]
    fn published_models_match_sentence_transformers() {
        for (name, case) in cases("published.json") {
            let files = golden::published(&name);
            let mut encoder = on_cpu(&files, Limits { rows: 2048, ..LIMITS }, CpuOptions::default());
            let error = case.error(&case.compute(&files, &mut encoder, case.texts.len()));
            println!("{name}: {error:e}");
            assert!(error < 1e-3);
        }
    }
}
