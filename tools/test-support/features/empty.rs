//! A package needs a target. No command builds this one by default, so none compiles its dependencies.
