//! Slingshot's virtual networks. Two endpoints of the cxi provider reach each other only if they have the same virtual
//! network identifier (VNI), which is not part of their addresses. Slurm gives each job step its own.

use crate::Unusable;

/// Maximum VNIs that a node tells its peers.
const MAX_VNIS: usize = 16;

/// What to do about nodes that have no VNI in common.
pub const REMEDY: &str = "Slurm gives each job step its own VNI, so start all nodes with one srun, or in one job with \
                          --network=job_vni and the job's VNI first in SLINGSHOT_VNIS, or use --fabric tcp";

/// The VNIs that a launcher has given to this process.
#[derive(Clone, Debug, Default)]
pub struct Slingshot {
    vnis: Vec<u16>,
    /// The adapters on which the VNIs are valid, such as `cxi0`.
    devices: Vec<String>,
}

impl Slingshot {
    /// Reads the environment variables that the provider reads, with `variable` as the lookup.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        let [Some(vnis), Some(devices), Some(_)] =
            ["SLINGSHOT_VNIS", "SLINGSHOT_DEVICES", "SLINGSHOT_SVC_IDS"].map(variable)
        else {
            return Self::default();
        };
        Self {
            vnis: vnis.split(',').map_while(|vni| vni.trim().parse().ok()).take(MAX_VNIS).collect(),
            devices: devices.split(',').map(String::from).collect(),
        }
    }

    /// The VNIs of an endpoint on `domain`, of which the provider uses the first. Empty if the launcher has given none;
    /// the provider then picks one that it does not disclose.
    pub(super) fn vnis(&self, domain: &str) -> Vec<u16> {
        if self.devices.iter().any(|device| device == domain) { self.vnis.clone() } else { Vec::new() }
    }
}

/// Fails if two endpoints with these [VNIs](Slingshot::vnis) are known not to reach each other.
pub fn check(local: &[u16], remote: &[u16]) -> Result<(), Unusable> {
    let Some((here, there)) = local.first().zip(remote.first()).filter(|(here, there)| here != there) else {
        return Ok(());
    };
    let remedy = match local.iter().find(|vni| remote.contains(vni)) {
        Some(shared) => format!("both may use VNI {shared}, so set SLINGSHOT_VNIS={shared} for both"),
        None => REMEDY.into(),
    };
    Err(Unusable(format!("Slingshot isolates the nodes: one side uses VNI {here}, the other VNI {there}; {remedy}")))
}
