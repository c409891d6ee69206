// Evaluated in the status page. Lists the words that are split across lines although they would fit on one, and any sideways scrolling.
(() => {
  const faults = document.documentElement.scrollWidth > innerWidth ? ["the page scrolls sideways"] : [];
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    for (const word of texts.currentNode.data.matchAll(/\w+/g)) {
      const range = new Range();
      range.setStart(texts.currentNode, word.index);
      range.setEnd(texts.currentNode, word.index + word[0].length);
      const parts = [...range.getClientRects()];
      const width = parts.reduce((sum, part) => sum + part.width, 0);
      if (parts.some(({ top }) => top !== parts[0].top) && width < innerWidth * 0.75) faults.push(word[0]);
    }
  }
  return faults;
})();
