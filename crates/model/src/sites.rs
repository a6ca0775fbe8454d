//! How a device's linear layers derive from the checkpoint's matrices. An adapter's updates are cut in the same way.

use std::ops::Range;

use distkv_compute::device::adapters::{LowRank, SiteShape, SiteUpdate};
use half::f16;

use crate::share::Cut;
use crate::weights::Param;

/// A parameter of the whole model, as a part of a site.
pub(crate) struct Part {
    pub param: Param,
    /// The parameter's rows and columns.
    pub shape: (usize, usize),
    /// What the rank holds of it.
    pub cut: Option<Cut>,
    /// The rows that the site takes from that, if not all in their order.
    pub rows: Option<Vec<Range<usize>>>,
    /// See [`kv_scales`](crate::kv_scales).
    pub factor: f32,
}

fn total(ranges: &[Range<usize>]) -> usize {
    ranges.iter().map(Range::len).sum()
}

/// The `ranges` of each vector of `len` elements.
fn gather(vectors: &[f16], len: usize, ranges: &[Range<usize>]) -> Vec<f16> {
    let parts = vectors.chunks_exact(len).flat_map(|vector| ranges.iter().map(|range| &vector[range.clone()]));
    parts.collect::<Vec<_>>().concat()
}

impl Part {
    fn inputs(&self) -> usize {
        if let Some(Cut::Columns(columns)) = &self.cut { total(columns) } else { self.shape.1 }
    }

    fn outputs(&self) -> usize {
        match (&self.rows, &self.cut) {
            (Some(rows), _) | (None, Some(Cut::Rows(rows))) => total(rows),
            _ => self.shape.0,
        }
    }

    fn cut(&self, whole: &LowRank) -> LowRank {
        let (a, mut b) = match &self.cut {
            Some(Cut::Columns(columns)) => (gather(&whole.a, whole.inputs(), columns), whole.b.clone()),
            Some(Cut::Rows(rows)) => (whole.a.clone(), gather(&whole.b, whole.outputs(), rows)),
            None => (whole.a.clone(), whole.b.clone()),
        };
        if let Some(rows) = &self.rows {
            b = gather(&b, b.len() / whole.rank(), rows);
        }
        LowRank { scales: whole.scales.iter().map(|scale| scale * self.factor).collect(), a, b }
    }
}

/// The parts of each [site](distkv_compute::device::adapters), in the order of their output columns.
#[derive(Default)]
pub(crate) struct Sites(Vec<Vec<Part>>);

impl Sites {
    /// The index of the site that is added next.
    pub fn next_index(&self) -> usize {
        self.0.len()
    }

    pub fn add(&mut self, parts: Vec<Part>) -> usize {
        self.0.push(parts);
        self.0.len() - 1
    }

    pub fn shapes(&self) -> Vec<SiteShape> {
        let columns = |end: &mut usize, part: &Part| Some(std::mem::replace(end, *end + part.outputs())..*end);
        let shape = |parts: &Vec<Part>| SiteShape {
            inputs: parts[0].inputs(),
            parts: parts.iter().scan(0, columns).collect(),
            is_expert: matches!(parts[0].param, Param::Layer(_, param) if param.expert().is_some()),
        };
        self.0.iter().map(shape).collect()
    }

    /// `of_param` returns an adapter's update of a whole parameter.
    pub fn updates<'a>(&self, of_param: impl Fn(Param) -> Option<&'a LowRank>) -> Vec<SiteUpdate> {
        let mut updates = Vec::new();
        for (site, parts) in self.0.iter().enumerate() {
            let update = |(part, of): (usize, &Part)| {
                of_param(of.param).map(|whole| SiteUpdate { site, part, factors: of.cut(whole) })
            };
            updates.extend(parts.iter().enumerate().filter_map(update));
        }
        updates
    }
}
