// Shows each row of a table as a block if the columns do not fit the window. See `book.css`.
"use strict";

(() => {
  /** The narrowest column, in pixels, in which a sentence is still readable. */
  const MIN_TEXT_WIDTH = 150;
  const tables = [...document.querySelectorAll("main table")];
  for (const table of tables) {
    const labels = [...table.querySelectorAll("th")].map((cell) => cell.textContent.trim());
    for (const cell of table.querySelectorAll("td")) {
      if (labels[cell.cellIndex]) cell.dataset.label = labels[cell.cellIndex];
    }
  }

  const isSqueezed = (cell) => cell.offsetWidth < MIN_TEXT_WIDTH && cell.textContent.length > 50;
  const isTooWide = (table) =>
    table.offsetWidth > table.parentElement.clientWidth + 1 || [...table.querySelectorAll("td")].some(isSqueezed);

  let laidOutWidth = 0;
  const main = document.querySelector("main");
  const layOut = () => {
    laidOutWidth = main.clientWidth;
    for (const table of tables) table.classList.remove("stacked");
    for (const table of tables.filter(isTooWide)) table.classList.add("stacked");
  };
  layOut();
  // The fonts change the width of the text.
  document.fonts.ready.then(layOut);
  new ResizeObserver(() => main.clientWidth !== laidOutWidth && requestAnimationFrame(layOut)).observe(main);
})();
