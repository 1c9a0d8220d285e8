// Shows the code blocks inside each <div class="tabs"> as language tabs, and remembers the reader's language.

(() => {
  const NAMES = { python: 'Python', ts: 'TypeScript', go: 'Go', java: 'Java', rust: 'Rust', console: 'Shell' };
  const STORAGE_KEY = 'krita-language';

  const groups = [...document.querySelectorAll('.tabs')].map((group) => {
    const tabs = [...group.children].map((block) => {
      const [, language] = block.querySelector('code').className.match(/language-(\w+)/);
      const button = document.createElement('button');
      button.textContent = NAMES[language] ?? language;
      button.addEventListener('click', () => {
        // Groups above this one change their height too, so keep the button under the pointer.
        const { top } = button.getBoundingClientRect();
        show(language);
        scrollBy(0, button.getBoundingClientRect().top - top);
        localStorage.setItem(STORAGE_KEY, language);
      });
      return { language, button, block };
    });
    group.prepend(...tabs.map(({ button }) => button));
    return tabs;
  });

  function show(language) {
    for (const tabs of groups) {
      const shown = tabs.find((tab) => tab.language === language) ?? tabs[0];
      for (const tab of tabs) {
        tab.block.hidden = tab !== shown;
        tab.button.setAttribute('aria-pressed', tab === shown);
      }
    }
  }

  show(localStorage.getItem(STORAGE_KEY));
})();
