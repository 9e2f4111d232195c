// Ranks guides above the reference, which mentions the same words more often and in shorter texts.
"use strict";

(() => {
  const REFERENCE = /^(reference|internals|guides\/runtime)\//;
  const REFERENCE_WEIGHT = 0.4;
  const { search } = elasticlunr.Index.prototype;
  elasticlunr.Index.prototype.search = function (...query) {
    const results = search.apply(this, query);
    for (const result of results) {
      if (REFERENCE.test(window.search.doc_urls[result.ref])) result.score *= REFERENCE_WEIGHT;
    }
    return results.sort((a, b) => b.score - a.score);
  };
})();
