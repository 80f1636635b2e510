//! The log index at which each table and the routing data last changed. Blocking queries and the agents' routing
//! streams wake up when these advance.

use crate::{ApplyContext, Catalog};
use cluster_state::{CatalogImage, Table};
use model::Index;

/// Shared by all subjects, because one [`Table`] of the API may cover several of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ModifyIndexes {
    /// In the order of [`Table::ALL`]. The index of a table that never changed is zero.
    tables: [Index; Table::ALL.len()],
    /// The index at which the result of [`Catalog::routing`] last changed.
    pub(crate) routing: Index,
}

impl ModifyIndexes {
    /// Indexes that say that everything changed at `index`.
    pub(crate) fn all_at(index: Index) -> Self {
        Self { tables: [index; Table::ALL.len()], routing: index }
    }

    pub(crate) fn of_image(image: &CatalogImage) -> Self {
        let mut indexes = Self { routing: image.routing_modified, ..Self::default() };
        for (table, index) in &image.tables {
            indexes.tables[*table as usize] = *index;
        }
        indexes
    }

    pub(crate) fn table(&self, table: Table) -> Index {
        self.tables[table as usize]
    }

    /// The tables that have ever changed, each with its index.
    pub(crate) fn touched_tables(&self) -> impl Iterator<Item = (Table, Index)> {
        Table::ALL.into_iter().zip(self.tables).filter(|(_, index)| index.0 != 0)
    }

    /// Records that the command changed the table.
    pub(crate) fn touch(&mut self, table: Table, at: ApplyContext) {
        self.tables[table as usize] = at.index;
    }

    /// Records that the command changed the table in a way that also changes the routing data.
    pub(crate) fn touch_routed(&mut self, table: Table, at: ApplyContext) {
        self.touch(table, at);
        self.routing = at.index;
    }
}

impl Catalog {
    /// The log index that last changed the table; zero if none did.
    pub fn table_index(&self, table: Table) -> Index {
        self.indexes.table(table)
    }

    /// The tables that changed since `older`.
    pub fn tables_since<'a>(&'a self, older: &'a Catalog) -> impl Iterator<Item = Table> + 'a {
        Table::ALL.into_iter().filter(|table| self.table_index(*table) != older.table_index(*table))
    }
}
