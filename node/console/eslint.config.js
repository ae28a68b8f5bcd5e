// The lint rules for the console's script. The files in assets/vendor are unchanged copies of published packages.

import js from "@eslint/js";
import globals from "globals";

export default [{ ignores: ["assets/vendor"] }, js.configs.recommended, { languageOptions: { globals: globals.browser } }];
