//! vLLM's `routed_experts`: a NumPy file in base64, with the shape `[tokens, layers, experts per token]`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use distkv_model::routing::RoutingShape;

const MAGIC: &[u8] = b"\x93NUMPY\x01\x00";
const HEADER_ALIGNMENT: usize = 64;

/// `experts` has whole rows of `shape`. As in vLLM, an element is one byte if that can number the experts.
pub(super) fn encode(experts: &[u16], shape: RoutingShape) -> String {
    let is_wide = shape.experts > 256;
    let RoutingShape { layers, chosen, .. } = shape;
    let dtype = if is_wide { "<u2" } else { "|u1" };
    let tokens = experts.len() / shape.width();
    let header = format!("{{'descr': '{dtype}', 'fortran_order': False, 'shape': ({tokens}, {layers}, {chosen}), }}");
    let prefix = MAGIC.len() + size_of::<u16>();
    let len = (prefix + header.len() + 1).next_multiple_of(HEADER_ALIGNMENT) - prefix;
    let mut file = [MAGIC, &(len as u16).to_le_bytes(), format!("{header:0$}\n", len - 1).as_bytes()].concat();
    file.extend(experts.iter().flat_map(|expert| expert.to_le_bytes().into_iter().take(1 + usize::from(is_wide))));
    STANDARD.encode(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_what_numpy_writes() {
        for (experts, dtype, data) in [(256, "|u1", &[1, 255][..]), (257, "<u2", &[1, 0, 255, 0])] {
            let file = STANDARD.decode(encode(&[1, 255], RoutingShape { layers: 1, chosen: 2, experts })).unwrap();
            let header = format!("{{'descr': '{dtype}', 'fortran_order': False, 'shape': (1, 1, 2), }}");
            assert_eq!(file, [b"\x93NUMPY\x01\x00v\x00", format!("{header:117}\n").as_bytes(), data].concat());
        }
    }
}
