import js from '@eslint/js';

const markup = ['innerHTML', 'outerHTML', 'insertAdjacentHTML', 'setHTMLUnsafe', 'createContextualFragment', 'srcdoc'];

export default [
  js.configs.recommended,
  {
    rules: {
      // tsc checks names, and knows the globals of browsers and Node.js.
      'no-undef': 'off',
      eqeqeq: 'error',
      'no-eval': 'error',
      'no-new-func': 'error',
      'no-shadow': 'error',
      'no-var': 'error',
      'prefer-const': 'error',
      'max-lines': ['error', 600],
    },
  },
  {
    files: ['src/**'],
    rules: {
      'no-console': 'error',
      'no-restricted-properties': [
        'error',
        ...markup.map((property) => ({ property, message: 'Build elements with h(), which renders data as text.' })),
      ],
    },
  },
  {
    files: ['src/**'],
    ignores: ['src/lib/api.js', 'src/lib/theme.js'],
    rules: {
      'no-restricted-globals': [
        'error',
        { name: 'fetch', message: 'Use lib/api.js.' },
        { name: 'localStorage', message: 'Only the theme outlives the tab.' },
      ],
    },
  },
];
