// The eslint configuration of tools/lint: the recommended rules for JavaScript and TypeScript.

import { createRequire } from 'node:module';

// tools/lint installs the packages outside this tree, and only `require` honours NODE_PATH.
const require = createRequire(import.meta.url);
const globals = require('globals');

export default [
  require('@eslint/js').configs.recommended,
  ...require('typescript-eslint').configs.recommended,
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
  // A variable of `using` may serve only to end its value with the block.
  { rules: { '@typescript-eslint/no-unused-vars': ['error', { ignoreUsingDeclarations: true }] } },
  // The Node package is CommonJS, which both `import` and `require` load.
  {
    files: ['packages/node/*.js', '**/*.cjs'],
    languageOptions: { sourceType: 'commonjs' },
    rules: {
      '@typescript-eslint/no-require-imports': 'off',
      // A module has its own scope, in which it may name the functions of node:timers.
      'no-redeclare': ['error', { builtinGlobals: false }],
    },
  },
];
