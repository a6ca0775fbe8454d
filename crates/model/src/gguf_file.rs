//! Zero-copy parser of the GGUF container (versions 2 and 3, little-endian). The input is untrusted. Values and names
//! borrow from the file.

use std::collections::HashMap;

use distkv_compute::device::tensor::DType;

use distkv_error::model::{ModelError, Result};

/// ggml's type id, and its elements and bytes per block.
pub(crate) const NVFP4: u32 = 40;
pub(crate) const NVFP4_BLOCK: (usize, usize) = (64, 36);
/// Maximum length of a field or tensor name, in bytes.
const MAX_NAME: usize = 4096;
/// Maximum rank of a tensor.
const MAX_DIMS: usize = 4;
/// Maximum nesting depth of arrays.
const MAX_NESTING: usize = 2;
/// Smallest possible encodings, used to reject an impossible count before allocating. A field: empty name, type and one
/// byte. A tensor: empty name, rank 0, type and offset.
const MIN_FIELD_BYTES: usize = 8 + 4 + 1;
const MIN_TENSOR_BYTES: usize = 8 + 4 + 4 + 8;

/// A metadata value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value<'a> {
    /// Any unsigned integer.
    U64(u64),
    /// Any signed integer.
    I64(i64),
    /// Any float; f32 is upcast.
    F64(f64),
    Bool(bool),
    Str(&'a str),
    Array(Array<'a>),
}

impl<'a> Value<'a> {
    /// Returns a non-negative integer of any stored width.
    pub fn as_u64(&self) -> Option<u64> {
        match *self {
            Self::U64(n) => Some(n),
            Self::I64(n) => u64::try_from(n).ok(),
            _ => None,
        }
    }

    /// Returns a float or an integer as f64.
    pub fn as_f64(&self) -> Option<f64> {
        match *self {
            Self::F64(x) => Some(x),
            Self::U64(n) => Some(n as f64),
            Self::I64(n) => Some(n as f64),
            _ => None,
        }
    }

    pub fn as_bool(&self) -> Option<bool> {
        match *self {
            Self::Bool(b) => Some(b),
            _ => None,
        }
    }

    pub fn as_str(&self) -> Option<&'a str> {
        match *self {
            Self::Str(s) => Some(s),
            _ => None,
        }
    }

    pub fn as_array(&self) -> Option<Array<'a>> {
        match *self {
            Self::Array(a) => Some(a),
            _ => None,
        }
    }
}

/// A homogeneous array, validated during parsing and decoded lazily.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Array<'a> {
    kind: u32,
    len: usize,
    bytes: &'a [u8],
}

impl<'a> Array<'a> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = Value<'a>> + use<'a> {
        let mut reader = Reader { file: "", bytes: self.bytes, at: 0 };
        let kind = self.kind;
        // The bytes were validated during parsing, so this never ends early.
        (0..self.len).map_while(move |_| reader.value(kind, 0).ok())
    }

    /// Returns the elements if this is an array of strings.
    pub fn strings(&self) -> Option<impl Iterator<Item = &'a str> + use<'a>> {
        (self.kind == kind::STRING).then(|| self.iter().filter_map(|v| v.as_str()))
    }
}

/// A tensor's header entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tensor<'a> {
    pub name: &'a str,
    /// Dimensions, innermost first (`[in, out]` for a matrix). Never empty, and the element count fits in usize.
    pub dims: Vec<usize>,
    /// ggml type id.
    pub kind: u32,
    /// Byte offset in the file.
    pub start: usize,
    /// Size in bytes, verified to be within the file; `None` if the type is not supported.
    pub len: Option<usize>,
    /// Index of the file, in a split model.
    pub file: usize,
}

impl Tensor<'_> {
    /// Returns the dtype, or `None` if devices cannot use the ggml type as stored.
    pub fn dtype(&self) -> Option<DType> {
        dtype(self.kind)
    }

    /// Returns ggml's name for the type.
    pub fn kind_name(&self) -> String {
        const NAMES: [&str; 31] = [
            "F32", "F16", "Q4_0", "Q4_1", "Q4_2", "Q4_3", "Q5_0", "Q5_1", "Q8_0", "Q8_1", "Q2_K", "Q3_K", "Q4_K",
            "Q5_K", "Q6_K", "Q8_K", "IQ2_XXS", "IQ2_XS", "IQ3_XXS", "IQ1_S", "IQ4_NL", "IQ3_S", "IQ2_S", "IQ4_XS",
            "I8", "I16", "I32", "I64", "F64", "IQ1_M", "BF16",
        ];
        const LATER: [(u32, &str); 5] = [(34, "TQ1_0"), (35, "TQ2_0"), (39, "MXFP4"), (40, "NVFP4"), (41, "Q1_0")];
        let later = || LATER.iter().find(|(kind, _)| *kind == self.kind).map(|(_, name)| name);
        match NAMES.get(self.kind as usize).or_else(later) {
            Some(name) => (*name).to_owned(),
            None => format!("number {}", self.kind),
        }
    }

    pub fn elements(&self) -> usize {
        self.dims.iter().product()
    }
}

fn dtype(kind: u32) -> Option<DType> {
    Some(match kind {
        0 => DType::F32,
        1 => DType::F16,
        2 => DType::Q4_0,
        3 => DType::Q4_1,
        6 => DType::Q5_0,
        7 => DType::Q5_1,
        8 => DType::Q8_0,
        10 => DType::Q2K,
        11 => DType::Q3K,
        12 => DType::Q4K,
        13 => DType::Q5K,
        14 => DType::Q6K,
        16 => DType::Iq2Xxs,
        17 => DType::Iq2Xs,
        18 => DType::Iq3Xxs,
        19 => DType::Iq1S,
        20 => DType::Iq4Nl,
        21 => DType::Iq3S,
        22 => DType::Iq2S,
        23 => DType::Iq4Xs,
        29 => DType::Iq1M,
        30 => DType::Bf16,
        34 => DType::Tq1_0,
        35 => DType::Tq2_0,
        39 => DType::Mxfp4,
        41 => DType::Q1_0,
        _ => return None,
    })
}

/// Returns the elements and bytes per block of a supported type.
fn block(kind: u32) -> Option<(usize, usize)> {
    match kind {
        NVFP4 => Some(NVFP4_BLOCK),
        _ => dtype(kind).map(|dtype| (dtype.block_len(), dtype.block_bytes())),
    }
}

/// A parsed file.
#[derive(Clone, Debug)]
pub struct Gguf<'a> {
    /// File name, for error messages.
    pub file: &'a str,
    /// GGUF format version: 2 or 3.
    pub version: u32,
    /// Metadata fields in the file's order.
    pub fields: Vec<(&'a str, Value<'a>)>,
    /// Tensors in the file's order.
    pub tensors: Vec<Tensor<'a>>,
    by_field: HashMap<&'a str, usize>,
    by_tensor: HashMap<&'a str, usize>,
    /// The contents of each file of a split model.
    bytes: Vec<&'a [u8]>,
}

impl<'a> Gguf<'a> {
    /// Returns a tensor's bytes, or `None` if its type is not supported.
    pub fn bytes(&self, tensor: &Tensor<'_>) -> Option<&'a [u8]> {
        self.bytes.get(tensor.file)?.get(tensor.start..tensor.start.checked_add(tensor.len?)?)
    }

    /// Appends the tensors of a split model's next file.
    pub fn join(&mut self, part: Gguf<'a>) -> Result<()> {
        let file = self.bytes.len();
        for tensor in part.tensors {
            if self.by_tensor.insert(tensor.name, self.tensors.len()).is_some() {
                return Err(ModelError::tensor(part.file, tensor.name, "the tensor also appears in an earlier file"));
            }
            self.tensors.push(Tensor { file, ..tensor });
        }
        self.bytes.extend(part.bytes);
        Ok(())
    }

    pub fn get(&self, name: &str) -> Option<Value<'a>> {
        self.by_field.get(name).map(|i| self.fields[*i].1)
    }

    pub fn tensor(&self, name: &str) -> Option<&Tensor<'a>> {
        self.by_tensor.get(name).map(|i| &self.tensors[*i])
    }
}

/// GGUF metadata type ids.
mod kind {
    pub const STRING: u32 = 8;
    pub const ARRAY: u32 = 9;
}

/// Parses a whole file. Never panics, and takes time and memory linear in the input size.
pub fn parse<'a>(file: &'a str, bytes: &'a [u8]) -> Result<Gguf<'a>> {
    let mut reader = Reader { file, bytes, at: 0 };
    if reader.take(4, "the magic number")? != b"GGUF" {
        return Err(reader.error("this is not a GGUF file: the magic number is wrong"));
    }
    let version = reader.u32("the version")?;
    if version.swap_bytes() == 2 || version.swap_bytes() == 3 {
        return Err(reader.error("big-endian GGUF files are not supported"));
    }
    if version != 2 && version != 3 {
        return Err(reader.error(format!("GGUF version {version} is not supported; expected 2 or 3")));
    }
    let tensor_count = reader.count(MIN_TENSOR_BYTES, "tensors")?;
    let field_count = reader.count(MIN_FIELD_BYTES, "metadata fields")?;

    let mut fields = Vec::with_capacity(field_count);
    let mut by_field = HashMap::with_capacity(field_count);
    for i in 0..field_count {
        let name = reader.name("a metadata field's name")?;
        let kind = reader.u32("a metadata field's type")?;
        let value = reader.value(kind, 0).map_err(|e| match e {
            ModelError::File { file, problem } => ModelError::field(&file, name, problem),
            other => other,
        })?;
        fields.push((name, value));
        if by_field.insert(name, i).is_some() {
            return Err(ModelError::field(file, name, "the key appears twice"));
        }
    }

    let mut tensors = Vec::with_capacity(tensor_count);
    for _ in 0..tensor_count {
        tensors.push(reader.tensor()?);
    }
    let alignment =
        match by_field.get("general.alignment").map(|i: &usize| fields[*i].1) {
            None => 32,
            Some(value) => value.as_u64().filter(|n| n.is_power_of_two() && *n <= 1 << 20).ok_or_else(|| {
                ModelError::field(file, "general.alignment", format!("{value:?} is not a power of two"))
            })? as usize,
        };
    let data = reader.at.next_multiple_of(alignment);
    let mut by_tensor = HashMap::with_capacity(tensor_count);
    for (i, tensor) in tensors.iter_mut().enumerate() {
        resolve_offset(tensor, file, data, alignment, bytes.len())?;
        if by_tensor.insert(tensor.name, i).is_some() {
            return Err(ModelError::tensor(file, tensor.name, "the tensor appears twice"));
        }
    }
    Ok(Gguf { file, version, fields, tensors, by_field, by_tensor, bytes: vec![bytes] })
}

/// Converts the tensor's offset in the data section to a file offset, and checks that it ends within the file.
fn resolve_offset(tensor: &mut Tensor<'_>, file: &str, data: usize, alignment: usize, file_len: usize) -> Result<()> {
    let error = |problem: String| Err(ModelError::tensor(file, tensor.name, problem));
    if !tensor.start.is_multiple_of(alignment) {
        return error(format!("its offset {} is not a multiple of the alignment {alignment}", tensor.start));
    }
    let Some(start) = data.checked_add(tensor.start).filter(|start| *start <= file_len) else {
        return error(format!("offset {} is past the end of the file; is it truncated?", tensor.start));
    };
    tensor.len = match block(tensor.kind) {
        None => None,
        Some((elements, bytes)) => {
            if !tensor.dims[0].is_multiple_of(elements) {
                return error(format!("row length {} ends in a partial {} block", tensor.dims[0], tensor.kind_name()));
            }
            let Some(len) = (tensor.elements() / elements).checked_mul(bytes) else {
                return error(format!("shape {:?} of type {} is too large", tensor.dims, tensor.kind_name()));
            };
            if len > file_len - start {
                let problem =
                    format!("the data needs {len} bytes, the file has {} left; is it truncated?", file_len - start);
                return error(problem);
            }
            Some(len)
        }
    };
    tensor.start = start;
    Ok(())
}

struct Reader<'a> {
    file: &'a str,
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn error(&self, problem: impl Into<String>) -> ModelError {
        ModelError::file(self.file, problem)
    }

    fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    fn take(&mut self, len: usize, what: &str) -> Result<&'a [u8]> {
        if len > self.remaining() {
            return Err(self.error(format!("truncated: the file ends inside {what}")));
        }
        let taken = &self.bytes[self.at..self.at + len];
        self.at += len;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, what: &str) -> Result<[u8; N]> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N, what)?);
        Ok(array)
    }

    fn u32(&mut self, what: &str) -> Result<u32> {
        self.array(what).map(u32::from_le_bytes)
    }

    fn u64(&mut self, what: &str) -> Result<u64> {
        self.array(what).map(u64::from_le_bytes)
    }

    /// Reads a count of items of at least `each` bytes, and checks that they fit in the rest of the file.
    fn count(&mut self, each: usize, what: &str) -> Result<usize> {
        let count = self.u64(what)?;
        if count > (self.remaining() / each) as u64 {
            return Err(self.error(format!("truncated or corrupt: the file cannot hold {count} {what}")));
        }
        Ok(count as usize)
    }

    fn str(&mut self, what: &str) -> Result<&'a str> {
        let len = self.u64(what)?;
        if len > self.remaining() as u64 {
            return Err(self.error(format!("truncated or corrupt: {what} claims {len} bytes")));
        }
        let bytes = self.take(len as usize, what)?;
        std::str::from_utf8(bytes).map_err(|_| self.error(format!("{what} is not UTF-8")))
    }

    fn name(&mut self, what: &str) -> Result<&'a str> {
        let name = self.str(what)?;
        if name.len() > MAX_NAME {
            return Err(self.error(format!("{what} is too long ({} bytes)", name.len())));
        }
        Ok(name)
    }

    fn value(&mut self, kind: u32, nesting: usize) -> Result<Value<'a>> {
        const WHAT: &str = "a metadata value";
        Ok(match kind {
            0 => Value::U64(u8::from_le_bytes(self.array(WHAT)?).into()),
            1 => Value::I64(i8::from_le_bytes(self.array(WHAT)?).into()),
            2 => Value::U64(u16::from_le_bytes(self.array(WHAT)?).into()),
            3 => Value::I64(i16::from_le_bytes(self.array(WHAT)?).into()),
            4 => Value::U64(u32::from_le_bytes(self.array(WHAT)?).into()),
            5 => Value::I64(i32::from_le_bytes(self.array(WHAT)?).into()),
            6 => Value::F64(f32::from_le_bytes(self.array(WHAT)?).into()),
            7 => match self.array::<1>(WHAT)? {
                [0] => Value::Bool(false),
                [1] => Value::Bool(true),
                [other] => return Err(self.error(format!("invalid boolean value {other}"))),
            },
            kind::STRING => Value::Str(self.str(WHAT)?),
            kind::ARRAY => {
                if nesting == MAX_NESTING {
                    return Err(self.error(format!("arrays are nested deeper than {MAX_NESTING}")));
                }
                let kind = self.u32("an array's type")?;
                let len = self.count(min_size(kind), "array elements")?;
                let from = self.at;
                match fixed_size(kind) {
                    // Every bit pattern is a valid number, so only the length is checked.
                    Some(each) => {
                        self.take(len * each, "an array")?;
                    }
                    None => {
                        for _ in 0..len {
                            self.value(kind, nesting + 1)?;
                        }
                    }
                }
                Value::Array(Array { kind, len, bytes: &self.bytes[from..self.at] })
            }
            10 => Value::U64(u64::from_le_bytes(self.array(WHAT)?)),
            11 => Value::I64(i64::from_le_bytes(self.array(WHAT)?)),
            12 => Value::F64(f64::from_le_bytes(self.array(WHAT)?)),
            other => return Err(self.error(format!("unknown metadata type {other}"))),
        })
    }

    fn tensor(&mut self) -> Result<Tensor<'a>> {
        let name = self.name("a tensor's name")?;
        let error = |problem: String| ModelError::tensor(self.file, name, problem);
        let rank = self.u32("a tensor's rank")? as usize;
        if rank == 0 || rank > MAX_DIMS {
            return Err(error(format!("the tensor has {rank} dimensions; expected 1 to {MAX_DIMS}")));
        }
        let mut dims = Vec::with_capacity(rank);
        let mut elements = 1usize;
        for _ in 0..rank {
            let dim = self.u64("a tensor's dimensions")?;
            let product = usize::try_from(dim).ok().filter(|d| *d > 0).and_then(|d| elements.checked_mul(d));
            elements =
                product.ok_or_else(|| ModelError::tensor(self.file, name, "its dimensions are 0 or too large"))?;
            dims.push(dim as usize);
        }
        let kind = self.u32("a tensor's type")?;
        let offset = self.u64("a tensor's offset")?;
        let start = usize::try_from(offset)
            .map_err(|_| ModelError::tensor(self.file, name, format!("its offset {offset} is too large")))?;
        Ok(Tensor { name, dims, kind, start, len: None, file: 0 })
    }
}

/// Returns the size in bytes of a metadata type that has a fixed size and no invalid bit patterns.
fn fixed_size(kind: u32) -> Option<usize> {
    match kind {
        0 | 1 => Some(1),
        2 | 3 => Some(2),
        4..=6 => Some(4),
        10..=12 => Some(8),
        _ => None,
    }
}

/// Returns the minimum encoded size of a metadata type, in bytes.
fn min_size(kind: u32) -> usize {
    match kind {
        kind::STRING => 8,
        kind::ARRAY => 12,
        other => fixed_size(other).unwrap_or(1),
    }
}
