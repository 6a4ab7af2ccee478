"""`kmeans` and `components` against scikit-learn, and the optimum of `factors`."""

import numpy as np
import pytest
from sklearn import cluster
from sklearn.datasets import load_breast_cancer, load_digits, load_iris
from sklearn.decomposition import PCA

from diamond.dsl.vocabulary.sums import Components, Factors, KMeans
from diamond.runtime.core.training.engine import FitError
from tests.helpers.sums import fit

SITES = pytest.mark.parametrize("sites", [1, 2, 4, 8])


@SITES
def test_kmeans_agrees_from_the_same_start(sites):
    x = load_digits().data[:500]
    weights = np.random.default_rng(0).uniform(0.5, 2, len(x))
    ours = fit(KMeans(6), x, weights=weights, sites=sites)
    start = ours.model.export(ours.history[0])["centers"]
    theirs = cluster.KMeans(6, init=start, tol=0).fit(x, sample_weight=weights)
    np.testing.assert_allclose(
        ours.arrays["centers"], theirs.cluster_centers_, atol=1e-8, rtol=0
    )
    np.testing.assert_allclose(
        ours.arrays["sizes"], np.bincount(theirs.labels_, weights)
    )


def test_the_start_of_kmeans_depends_on_means_and_spreads_alone():
    x = load_iris().data
    shuffled = np.random.default_rng(0).permuted(x, axis=0)  # Other rows altogether.
    a, b, c = (
        fit(KMeans(3), rows, passes=1, seed=seed).arrays["centers"]
        for rows, seed in ((x, 0), (shuffled, 0), (x, 1))
    )
    np.testing.assert_allclose(a, b, rtol=1e-12)
    assert np.abs(a - c).min() > 0


def test_kmeans_is_not_disturbed_by_a_large_mean():
    x = load_iris().data * 10 // 1
    near, far = (fit(KMeans(3), x + shift).arrays["centers"] for shift in (0, 1e10))
    np.testing.assert_allclose(far - 1e10, near, atol=1e-5, rtol=0)


def test_an_empty_cluster_splits_the_widest():
    x = np.c_[[0.0, 0.1, 50, 51, 60, 61]]
    start = {"centers": np.c_[[0.0, 55, 1e6]], "has_started": np.ones(())}
    centers = fit(KMeans(3), x, start=start).arrays["centers"]
    np.testing.assert_allclose(np.sort(centers[:, 0]), [0.05, 50.5, 60.5])


@pytest.mark.parametrize("distinct", [1, 3])
def test_more_clusters_than_distinct_rows_are_refused(distinct):
    x = np.tile(load_iris().data[:distinct, :2], (7, 1))
    assert fit(KMeans(distinct), x).arrays["sizes"].tolist() == [7] * distinct
    with pytest.raises(FitError, match=f"only {distinct} distinct .* `x0` and `x1`"):
        fit(KMeans(4), x)


@SITES
@pytest.mark.parametrize("shift", [0, 1e6])
def test_components_agree(sites, shift):
    x = load_breast_cancer().data + shift
    ours, theirs = (
        fit(Components(10), x, sites=sites),
        PCA(10, svd_solver="full").fit(x),
    )
    arrays = ours.arrays
    np.testing.assert_allclose(
        arrays["components"], theirs.components_, atol=1e-8, rtol=0
    )
    np.testing.assert_allclose(arrays["variances"], theirs.explained_variance_, 1e-8)
    np.testing.assert_allclose(arrays["shares"], theirs.explained_variance_ratio_, 1e-8)
    assert len(ours.history) == (2 if shift else 1)


def test_components_need_columns_that_vary():
    with pytest.raises(ValueError, match="`rank = 3` exceeds the 2 input columns"):
        fit(Components(3), np.ones((5, 2)))
    with pytest.raises(FitError, match="all rows have the same `x0` and `x1`"):
        fit(Components(1), np.full((5, 2), 0.1))


def fit_ratings(sites, passes=None):
    random = np.random.default_rng(0)
    users, items = np.divmod(random.choice(30 * 20, 400, replace=False), 20)
    left, right = random.normal(size=(30, 2)), random.normal(size=(20, 2))
    y = (left[users] * right[items]).sum(1) + random.normal(0, 0.1, 400)
    x, weights = np.c_[users, items] * 1.0, random.uniform(0.5, 2, 400)
    x[0, 0] = -1  # a missing user
    names = {"user": tuple(map(str, range(31))), "item": tuple(map(str, range(20)))}
    ours = fit(
        Factors(2, 0.1), x, y, weights, sites=sites, passes=passes, categories=names
    )
    return ours, users[1:], items[1:], y[1:], weights[1:]


def test_factors_end_where_the_objective_is_flat():
    ours, users, items, y, weights = fit_ratings(1)
    u, v = ours.arrays["users"][users], ours.arrays["items"][items]
    errors = (u * v).sum(1) - y
    assert np.sqrt(np.mean(errors**2)) < 0.25
    for indices, own, other in ((users, u, v), (items, v, u)):
        gradient = np.zeros((30, 2))
        np.add.at(
            gradient, indices, weights[:, None] * (errors[:, None] * other + 0.1 * own)
        )
        assert np.abs(gradient).max() < 1e-3
    unknown = ours.model.predict(ours.params, np.array([[30.0, 0], [-1, 0], [0, -1]]))
    np.testing.assert_allclose(unknown, np.average(y, weights=weights), rtol=1e-6)


@pytest.mark.parametrize("sites", [2, 8])
def test_factors_do_not_depend_on_the_sites(sites):
    a, b = (fit_ratings(count, passes=6)[0].arrays for count in (1, sites))
    np.testing.assert_allclose(a["items"], b["items"], atol=1e-10)
