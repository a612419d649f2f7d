//! Backup, restore, import and export.
