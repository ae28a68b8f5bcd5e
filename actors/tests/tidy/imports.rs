//! Detects import cycles between the files of a crate by scanning their text.
//!
//! A file uses another file if its code names an item of that file: through an import, by path, or
//! as a method of a type whose methods are spread over several files. This includes a parent module
//! that uses its child.
//!
//! A re-export (`pub use`) or a `mod` declaration is not a use. Code that imports a re-exported
//! name uses the file that defines it. Test-only code is ignored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use regex::Regex;

macro_rules! patterns {
    ($($name:ident $text:literal)+) => {
        $(static $name: LazyLock<Regex> = LazyLock::new(|| Regex::new($text).unwrap());)+
    };
}

patterns! {
    COMMENT_OR_TEXT r##"(?s)//[^\n]*|b?r".*?"|b?r#".*?"#|b?"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^\\'])'|'\w+"##
    TESTS r"#\[cfg\(test\)\]"
    MODULE r"\bmod\s+(\w+);"
    IMPORT r"(pub(?:\([^)]*\))?\s+)?\buse\s+([^;<]+);"
    DEFINITION r"\b(?:struct|enum|fn|trait|type|const|static|macro_rules!)\s+(\w+)"
    PATH r"(?:^|[^\w:.])(\w+(?:::\w+)+)"
    IMPL r"(?m)^impl(?:<[^{]*?>)?\s+(?:([^{]*?)\s+for\s+)?(\w[\w:]*)[^{]*\{"
    METHOD r"(?m)^    (?:pub(?:\([^)]*\))? )?(?:const |async |unsafe )*fn (\w+)"
    CALL r"\b(?:self\s*\.|Self::)\s*(\w+)"
}

/// The files of a crate, keyed by module path such as `log::embedded`. The root's key is empty.
pub(super) struct Files(BTreeMap<String, File>);

struct File {
    path: String,
    /// Imported paths, keyed by their local name.
    imports: BTreeMap<String, Vec<String>>,
    /// Names that are only re-exported.
    reexported: BTreeSet<String>,
    defined: BTreeSet<String>,
    /// The source without imports, tests, comments and string literals.
    code: String,
}

/// An item's defining module and its name in that module.
type Item = (String, String);

impl Files {
    /// Parses a crate's sources, given as pairs of a path relative to the source directory and the
    /// text.
    pub(super) fn read(sources: impl Iterator<Item = (String, String)>) -> Self {
        let (mut files, mut tests) = (BTreeMap::new(), Vec::new());
        for (path, text) in sources {
            let module = path.trim_end_matches(".rs").replace('/', "::");
            let module = if module == "lib" { "" } else { &module };
            let mut code = COMMENT_OR_TEXT.replace_all(&text, "").into_owned();
            while let Some(found) = TESTS.find(&code) {
                let item = found.start()..found.start() + item_length(&code[found.start()..]);
                let name = MODULE.captures(&code[item.clone()]);
                tests.extend(name.map(|name| join(module, &name[1])));
                code.replace_range(item, "");
            }
            files.insert(module.to_owned(), File::new(path, &code));
        }
        let is_in = |module: &str, test: &String| {
            module == test || module.starts_with(&format!("{test}::"))
        };
        files.retain(|module, _| !tests.iter().any(|test| is_in(module, test)));
        Self(files)
    }

    /// Describes every use that is part of a cycle.
    pub(super) fn cycles(&self) -> Vec<String> {
        let uses = self.uses();
        let leads = |from: &str, to: &str| {
            let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
            while let Some(file) = next.pop() {
                if seen.insert(file) {
                    let of_file = uses.keys().filter(|(user, _)| user == file);
                    next.extend(of_file.map(|(_, used)| used.as_str()));
                }
            }
            seen.contains(to)
        };
        let circle = uses.iter().filter(|((user, used), _)| leads(used, user));
        let reported = circle.map(|((user, used), names)| {
            let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
            format!(
                "{} uses {names} of {}",
                self.0[user].path, self.0[used].path
            )
        });
        reported.collect()
    }

    /// Returns the used names, keyed by the using module and the defining module.
    fn uses(&self) -> BTreeMap<(String, String), BTreeSet<String>> {
        let (mut found, mut methods, mut calls) = (Vec::new(), BTreeMap::new(), Vec::new());
        for (module, file) in &self.0 {
            let named = PATH.captures_iter(&file.code).map(|path| split(&path[1]));
            let used = file
                .imports
                .iter()
                .filter(|(name, _)| !file.reexported.contains(*name));
            let paths = named.chain(used.map(|(_, path)| path.clone()));
            let items = paths.filter_map(|path| self.find(module, &path));
            found.extend(items.map(|(used, name)| (module, used, name)));
            for head in IMPL.captures_iter(&file.code) {
                let Some(of) = self.find(module, &split(&head[2])) else {
                    continue;
                };
                let code = &file.code[head.get(0).unwrap().start()..];
                let code = &code[..item_length(code)];
                let own = METHOD.captures_iter(code).filter(|_| head.get(1).is_none());
                methods.extend(own.map(|method| ((of.clone(), method[1].to_owned()), module)));
                let called = CALL
                    .captures_iter(code)
                    .map(|call| (of.clone(), call[1].to_owned()));
                calls.extend(called.map(|method| (module, method)));
            }
        }
        for (module, method) in calls {
            if let Some(used) = methods.get(&method) {
                let name = format!("{}::{}", method.0.1, method.1);
                found.push((module, (*used).clone(), name));
            }
        }
        let mut uses: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for (user, used, name) in found.into_iter().filter(|(user, used, _)| *user != used) {
            uses.entry((user.clone(), used)).or_default().insert(name);
        }
        uses
    }

    /// Resolves `path` from `module`. Returns `None` for a module or for an item of another crate.
    fn find(&self, module: &str, path: &[String]) -> Option<Item> {
        let mut module = module.to_owned();
        for (at, name) in path.iter().enumerate() {
            let child = join(&module, name);
            match name.as_str() {
                "crate" => module.clear(),
                "super" => module.truncate(module.rfind("::").unwrap_or(0)),
                "self" => {}
                _ if self.0.contains_key(&child) => module = child,
                _ => {
                    let file = self.0.get(&module)?;
                    if file.defined.contains(name) {
                        return Some((module, name.clone()));
                    }
                    let path = [file.imports.get(name)?, &path[at + 1..]].concat();
                    return self.find(&module, &path);
                }
            }
        }
        None
    }
}

impl File {
    fn new(path: String, text: &str) -> Self {
        let children = MODULE.captures_iter(text).map(|child| child[1].to_owned());
        let ours =
            BTreeSet::from_iter(children.chain(["crate", "self", "super"].map(str::to_owned)));
        let code = MODULE.replace_all(text, "");
        let (mut imports, mut reexported) = (BTreeMap::new(), BTreeSet::new());
        let code = IMPORT.replace_all(&code, |import: &regex::Captures<'_>| {
            let mut found = BTreeMap::new();
            add_imports(&import[2], &[], &mut found);
            found.retain(|_, path| path.first().is_some_and(|first| ours.contains(first)));
            reexported.extend(found.keys().filter(|_| import.get(1).is_some()).cloned());
            imports.append(&mut found);
            ""
        });
        for word in code.split(|sign: char| !sign.is_alphanumeric() && sign != '_') {
            reexported.remove(word);
        }
        let defined = DEFINITION.captures_iter(&code);
        let defined = defined.map(|item| item[1].to_owned()).collect();
        let code = code.into_owned();
        Self {
            path,
            imports,
            reexported,
            defined,
            code,
        }
    }
}

/// Flattens a `use` tree such as `a::{b, c as d}` into `found`.
fn add_imports(tree: &str, before: &[String], found: &mut BTreeMap<String, Vec<String>>) {
    let mut depth = 0;
    let parts = tree.split(|sign| {
        depth += i32::from(sign == '{') - i32::from(sign == '}');
        depth == 0 && sign == ','
    });
    for part in parts.map(str::trim).filter(|part| !part.is_empty()) {
        let (path, inner) = part.split_once('{').unwrap_or((part, ""));
        let (path, name) = path.split_once(" as ").unwrap_or((path, ""));
        let mut path = [before, &split(path)].concat();
        if let Some(inner) = inner.strip_suffix('}') {
            add_imports(inner, &path, found);
            continue;
        }
        path.pop_if(|last| last == "self");
        let last = path.last().map_or("", String::as_str);
        let name = if name.is_empty() { last } else { name };
        found.insert(name.to_owned(), path);
    }
}

/// Returns the length of the first item, up to its `;` or the end of its last block.
fn item_length(code: &str) -> usize {
    let mut depth = 0;
    let end = code.find(|sign| {
        depth += i32::from("{([".contains(sign)) - i32::from("})]".contains(sign));
        depth == 0 && ";}".contains(sign)
    });
    let end = end.map_or(code.len(), |at| at + 1);
    end + usize::from(code[end..].starts_with(';'))
}

fn split(path: &str) -> Vec<String> {
    let names = path
        .split("::")
        .map(str::trim)
        .filter(|name| !name.is_empty());
    names.map(str::to_owned).collect()
}

fn join(module: &str, name: &str) -> String {
    format!("{module}::{name}")
        .trim_start_matches("::")
        .to_owned()
}
