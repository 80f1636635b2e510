//! The `multiregion` block of a job.

use super::Reader;
use crate::section::{BlockSchema, Section};
use hcl_edit::structure::Block;
use model::{JobRegion, Multiregion, OnFailure, TakeoverPolicy};

pub(crate) const MULTIREGION: BlockSchema = BlockSchema {
    name: "multiregion",
    keys: &[],
    blocks: &["strategy", "takeover", "region"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const STRATEGY: BlockSchema = BlockSchema {
    name: "strategy",
    keys: &["max_parallel", "on_failure"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const TAKEOVER: BlockSchema = BlockSchema {
    name: "takeover",
    keys: &["after", "return_after"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const REGION: BlockSchema = BlockSchema {
    name: "region",
    keys: &["count", "datacenters", "node_pool", "meta"],
    blocks: &["meta"],
    unsupported: &[],
    default_only: &[],
};

impl Reader<'_, '_, '_> {
    pub(super) fn multiregion(&mut self, job: &Section<'_>) -> Option<Box<Multiregion>> {
        let block = job.one("multiregion", self.source)?;
        let section = self.section(&block.body, &MULTIREGION);
        let strategy = section.one("strategy", self.source).map(|block| self.strategy(block));
        let (max_parallel, on_failure) = strategy.unwrap_or_default();
        Some(Box::new(Multiregion {
            max_parallel,
            on_failure,
            takeover: section.one("takeover", self.source).map(|block| self.takeover(block)),
            regions: section.all("region").map(|block| self.job_region(block)).collect(),
            ..Multiregion::default()
        }))
    }

    fn strategy(&mut self, block: &Block) -> (u32, OnFailure) {
        let section = self.section(&block.body, &STRATEGY);
        let written = [OnFailure::FailAll, OnFailure::FailLocal].map(|rule| (rule, rule.as_str()));
        (
            self.number(section.get("max_parallel"), 0, u32::MAX.into(), 0),
            self.choice(section.get("on_failure"), OnFailure::default(), &written),
        )
    }

    fn takeover(&mut self, block: &Block) -> TakeoverPolicy {
        let section = self.section(&block.body, &TAKEOVER);
        let default = TakeoverPolicy::default();
        TakeoverPolicy {
            after: self.duration(section.get("after"), default.after),
            return_after: self.duration(section.get("return_after"), default.return_after),
        }
    }

    fn job_region(&mut self, block: &Block) -> JobRegion {
        let section = self.section(&block.body, &REGION);
        JobRegion {
            name: self.label(block),
            count: self.number(section.get("count"), 0, job_validation::ALLOCS_PER_JOB_MAX.into(), 0),
            datacenters: self.texts(section.get("datacenters")),
            node_pool: self.text(section.get("node_pool")).unwrap_or_default(),
            meta: self.strings_by_name(&section, "meta"),
        }
    }
}
