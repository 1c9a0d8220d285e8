// An mdBook preprocessor. The manual's links are written for the repository, and this adapts them to the site.

import { readFileSync } from 'node:fs';
import { posix } from 'node:path';
import { json } from 'node:stream/consumers';

const LINK = /\[([^\]]+)\]\((?!\w+:)([^)#]+)(#[^)]*)?\)/g;

/** The files whose page has another path in the site than under docs/. */
const MOVED = { 'docs/README.md': 'index.md', 'docs/SUMMARY.md': 'toc.html', 'CHANGELOG.md': 'changelog.md' };

/** Adapts a chapter that was read from `file` in the repository. A link to a file outside the site shows its path. */
function adapt(chapter, file) {
  const replace = (_, text, target, anchor = '') => {
    const path = posix.join(posix.dirname(file), target);
    const page = MOVED[path] ?? path.match(/^docs\/(.*)/)?.[1];
    if (page) return `[${text}](${posix.relative(posix.dirname(chapter.path), page)}${anchor})`;
    return path.endsWith(text.replaceAll('`', '')) ? `\`${path}\`` : `${text} (\`${path}\` in the repository)`;
  };
  const inProse = (text) => text.replace(LINK, replace).replace(/`(api\/\S+\.html)`/g, '[API reference]($1)');
  const parts = chapter.content.split('```');
  chapter.content = parts.map((part, index) => (index % 2 ? part : inProse(part))).join('```');
}

const chapters = (items) => items.flatMap(({ Chapter }) => (Chapter ? [Chapter, ...chapters(Chapter.sub_items)] : []));

if (process.argv[2] !== 'supports') {
  const [, book] = await json(process.stdin);
  for (const chapter of chapters(book.items)) adapt(chapter, `docs/${chapter.source_path}`);
  const content = readFileSync('../../CHANGELOG.md', 'utf8');
  const changelog = { name: 'Changelog', content, path: 'changelog.md', sub_items: [], parent_names: [] };
  adapt(changelog, 'CHANGELOG.md');
  book.items.push('Separator', { Chapter: changelog });
  console.log(JSON.stringify(book));
}
