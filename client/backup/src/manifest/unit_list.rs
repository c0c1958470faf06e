//! The list of a manifest's units. It is stored as a layer, so that no file grows with the cluster.

use serde::{Deserialize, Serialize};

use super::{BackupId, Layer, Slice, Unit};
use crate::layer::record::Record;
use crate::layer::{LayerWriter, Merge};
use crate::repository::{Repository, damaged};

/// The part of a layer's name that marks a list of units.
const KIND: &str = "list";

/// The fields of a JSON file that hold units, or refer to them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UnitList {
    /// The units of the formats before 3.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub units: Vec<Unit>,
    /// A layer whose values are units in JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit_list: Option<Layer>,
}

impl UnitList {
    /// Stores `units` for the backup `id`. Returns `None` if there are none.
    pub async fn write(repository: &Repository, id: BackupId, units: &[Unit]) -> anyhow::Result<Option<Layer>> {
        let mut writer = LayerWriter::new(repository, id, KIND);
        for (number, unit) in (0u32..).zip(units) {
            let key = number.to_be_bytes().to_vec().into();
            writer
                .push(&Record { key, value: Some(serde_json::to_vec(unit)?.into()), version: 0, expiry_ms: 0 })
                .await?;
        }
        writer.finish().await
    }

    /// Returns all units.
    pub async fn read(self, repository: &Repository) -> anyhow::Result<Vec<Unit>> {
        let UnitList { mut units, unit_list } = self;
        let Some(name) = unit_list.as_ref().map(|list| list.name.clone()) else { return Ok(units) };
        let mut records =
            Merge::open(repository, &Slice { layers: Vec::from_iter(unit_list), ..Slice::default() }).await?;
        while let Some(record) = records.next().await? {
            let unit = serde_json::from_slice(&record.value.unwrap_or_default());
            units.push(unit.map_err(|error| damaged(&name, format_args!("is malformed: {error}")))?);
        }
        Ok(units)
    }

    /// Returns whether the layer `name` is a list of units.
    pub fn is_list(name: &str) -> bool {
        name.split('_').nth(1) == Some(KIND)
    }
}
